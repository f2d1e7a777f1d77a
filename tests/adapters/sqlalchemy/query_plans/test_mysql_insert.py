"""The statements that insert a single outbox row on MySQL and MariaDB."""

import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.testing.messages import a_message, a_reservation
from tests.support.databases import mariadb_engine, outbox_database, own_database
from tests.support.sqlalchemy.claims import a_job_without_key
from tests.support.sqlalchemy.statements import statements_of

pytestmark = pytest.mark.service("mariadb")


@pytest.fixture
def outbox():
    with outbox_database(mariadb_engine("REPEATABLE READ")) as outbox:
        yield outbox


def store_one(store, connection, aggregate_id):
    """Commit one message, and return it with the first word of each statement."""
    message = a_message(of=aggregate_id)
    with statements_of(connection) as statements, connection.begin():
        (stored,) = store.store_in(connection, [message], a_reservation())
    return stored, [statement.split()[0] for statement in statements]


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_a_row_takes_one_statement(outbox, level):
    store = outbox.store()
    with outbox.engine.connect() as connection:
        connection.execution_options(isolation_level=level)
        store_one(store, connection, "first")  # it reads the connection's limits

        stored, statements = store_one(store, connection, "second")

    entry = store.find(stored.message.message_id)
    assert statements == ["INSERT"]
    assert stored.claim is None
    assert (entry.id, entry.message) == (stored.id, stored.message)
    assert entry.due_at == entry.created_at
    assert abs(entry.created_at - dt.datetime.now(dt.UTC)) < dt.timedelta(minutes=1)


def test_a_job_without_a_key_is_claimed_by_its_insert(outbox):
    store = outbox.store()
    with outbox.engine.begin() as connection:
        (stored,) = store.store_in(connection, [a_job_without_key()], a_reservation())

    entry = store.find(stored.message.message_id)
    assert entry.due_at == entry.created_at + a_reservation().grace
    assert store.release([stored.claim]) == 1


@pytest.mark.parametrize("sql_mode", ["", "TRADITIONAL"])
def test_a_session_that_has_changed_its_database_is_rejected(outbox, tmp_path, sql_mode):
    store = outbox.store()
    with own_database("mariadb", tmp_path) as other_url, outbox.engine.connect() as connection:
        store_one(store, connection, "first")
        connection.exec_driver_sql(f"SET SESSION sql_mode = '{sql_mode}'")
        connection.exec_driver_sql(f"USE {sa.make_url(other_url).database}")
        outbox.table.create(connection)
        connection.commit()

        with pytest.raises(UnitOfWorkError, match="would never be sent"):
            store_one(store, connection, "second")

        connection.invalidate()
