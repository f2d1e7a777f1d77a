"""Rows that 0.2.0 stored for a connector can be confirmed, released and purged."""

import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_sqlalchemy import outbox_archive_table, outbox_destination_table
from tests.compat.application import OUTBOX, Application
from tests.compat.database import restored
from tests.compat.sample import billed, released
from tests.compat.service import purge
from tests.support.databases import EVERY_DATABASE

_ARCHIVE = outbox_archive_table(sa.MetaData())


@pytest.fixture(params=[database for database in EVERY_DATABASE if database != "sqlite"])
def url(request):
    snapshot = released("0.2.0", request.param)
    with restored(request.param, snapshot["ddl"], snapshot["cdc_rows"]) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        outbox_destination_table(OUTBOX.metadata).create(engine)
        yield url


def message_ids(store, table, *conditions: sa.ColumnElement[bool]):
    query = sa.select(table.c.message_id).where(*conditions).order_by(table.c.id)
    with store.engine.connect() as connection:
        return connection.scalars(query).all()


def test_released_rows_are_purged_only_after_their_confirmation(url):
    store = Application(url, mode="cdc", archive=_ARCHIVE).store
    store.validate_schema()
    waiting = store.cdc.waiting_ids()

    assert message_ids(store, OUTBOX, OUTBOX.c.id.in_(waiting)) == ["resent-1", "a-1", "a-2", "a-3"]
    assert store.cdc.lag().unconfirmed == 2
    assert store.purge(older_than=dt.timedelta(milliseconds=1)) == 1
    assert message_ids(store, _ARCHIVE) == ["confirmed-1"]

    # The connector ignores updates, so the resent row is inserted again instead.
    assert store.cdc.confirm(waiting) == 3
    purge(store, 3)
    assert message_ids(store, OUTBOX, OUTBOX.c.id > max(waiting)) == ["resent-1"]

    assert store.cdc.confirm(store.cdc.waiting_ids()) == 1
    purge(store, 1)
    assert message_ids(store, _ARCHIVE) == ["confirmed-1", "a-1", "a-2", "a-3", "resent-1"]


def test_released_rows_are_sent_by_a_relay_only_after_their_release(url):
    application = Application(url)
    with pytest.raises(ConfigurationError, match="cdc release"):
        application.store.check_may_send()

    assert application.store.cdc.release() == 2
    application.relay()

    expected = [("a", 1), ("a", 2), ("a", 3), ("resent", 1)]
    events = sorted(application.events.published, key=lambda event: event.aggregate_id)
    assert events == [billed(of, version).placed_at(version, 0) for of, version in expected]
