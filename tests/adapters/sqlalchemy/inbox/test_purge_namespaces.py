"""A purge keeps the rows of other namespaces, which applications of 1.0.0rc2 have stored."""

import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, inbox_table, make_sqlite_safe
from tests.support.databases import EVERY_DATABASE, READ_COMMITTED, own_database

DAY = dt.timedelta(days=1)
TABLE = inbox_table(sa.MetaData())


@pytest.fixture(params=EVERY_DATABASE)
def engine(request, tmp_path):
    options = {} if request.param == "sqlite" else {"isolation_level": READ_COMMITTED}
    with own_database(request.param, tmp_path) as url:
        engine = make_sqlite_safe(sa.create_engine(url, poolclass=sa.NullPool, **options))
        TABLE.create(engine)
        yield engine


def test_a_purge_deletes_only_the_events_of_its_namespace(engine):
    names = {"plain", "namespace:a_b:x", "namespace:a-b:x", "namespace:A_B:x", "namespace:a_bc:x"}
    long_ago = dt.datetime.now(dt.UTC) - 2 * DAY
    rows = [{"subscriber": name, "message_id": "1", "handled_at": long_ago} for name in names]
    with engine.begin() as connection:
        connection.execute(sa.insert(TABLE), rows)
    inbox = SqlAlchemyInbox(orm.sessionmaker(engine), TABLE)

    def left():
        with engine.connect() as connection:
            return set(connection.scalars(sa.select(TABLE.c.subscriber)))

    assert inbox.purge(older_than=DAY, namespace="a_b") == 1
    assert left() == names - {"namespace:a_b:x"}
    assert inbox.purge(older_than=DAY, namespace="a-b") == 1
    assert inbox.purge(older_than=DAY) == 1
    assert left() == {"namespace:A_B:x", "namespace:a_bc:x"}
    with pytest.raises(ValueError, match="letters, digits"):
        inbox.purge(older_than=DAY, namespace="billing:eu")
