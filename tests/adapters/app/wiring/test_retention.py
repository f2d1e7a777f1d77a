"""The outbox archive, and the purge that an application runs."""

import asyncio
import contextlib
import datetime as dt
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import ConfigurationError, OutboxSchemaError, OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    make_sqlite_safe,
    outbox_archive_table,
)
from tests.adapters.app.shop import ASYNC_DRIVERS, an_app, column, database
from tests.support import databases
from tests.support.databases import EVERY_DATABASE, OutboxDatabase
from tests.support.waiting import eventually

_AN_HOUR = dt.timedelta(hours=1)


@pytest.fixture(params=EVERY_DATABASE)
def outbox(request, tmp_path):
    with (
        databases.own_database(request.param, tmp_path) as url,
        databases.outbox_database(make_sqlite_safe(sa.create_engine(url))) as outbox,
    ):
        yield outbox


@pytest.fixture
def store(outbox):
    archive = outbox_archive_table(sa.MetaData(), "old_events")
    archive.create(outbox.engine)
    with contextlib.closing(
        SqlAlchemyOutboxStore(outbox.engine, outbox.table, archive=archive)
    ) as store:
        yield store


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def send_long_ago(outbox, messages):
    store = outbox.store()
    store.store(messages)
    store.mark_sent(delivered(*store.claim_pending(batch_size=len(messages), lease=A_MINUTE)))
    outbox.pass_time(_AN_HOUR)


def rows(store, table):
    query = sa.select(*(table.c[column.name] for column in store.archive.c)).order_by(table.c.id)
    with store.engine.connect() as connection:
        return connection.execute(query).all()


def test_concurrent_purges_move_each_finished_row_once_and_unchanged(outbox, store):
    send_long_ago(outbox, [a_message(of=f"ü{number}") for number in range(1500)])
    expired = rows(store, store.table)
    store.store([a_message("unsent")])
    store.validate_schema()

    def purge(size):
        return sum(iter(lambda: store.purge(older_than=A_MINUTE, batch_size=size), 0))

    with ThreadPoolExecutor(3) as pool:
        moved = sum(pool.map(purge, [50, 70, 600]))

    assert moved + purge(1000) == len(expired)
    assert rows(store, store.archive) == expired
    assert [row.message_id for row in rows(store, store.table)] == ["unsent"]


def test_an_interrupted_purge_changes_nothing_and_can_be_repeated(outbox, store):
    send_long_ago(outbox, [a_message("twice")])

    def interrupt(_connection, _cursor, statement, *_):
        if statement.lstrip().startswith("DELETE"):
            raise KeyboardInterrupt

    sa.event.listen(store.engine, "after_cursor_execute", interrupt)
    with pytest.raises(KeyboardInterrupt):
        store.purge(older_than=A_MINUTE)
    sa.event.remove(store.engine, "after_cursor_execute", interrupt)
    assert (len(rows(store, store.table)), rows(store, store.archive)) == (1, [])

    eventually(lambda: store.purge(older_than=A_MINUTE) == 1)  # once the server has rolled back
    send_long_ago(outbox, [a_message("twice")])
    assert store.purge(older_than=A_MINUTE) == 1
    assert [row.message_id for row in rows(store, store.archive)] == ["twice", "twice"]


def test_nothing_is_deleted_while_the_archive_is_missing(outbox, store):
    send_long_ago(outbox, [a_message()])
    store.archive.drop(store.engine)

    with pytest.raises(OutboxStoreError, match=store.archive.name):
        store.purge(older_than=A_MINUTE)
    with pytest.raises(OutboxSchemaError, match="outbox_archive_ddl"):
        store.validate_schema()
    assert len(rows(store, store.table)) == 1


def test_invalid_retention_options_are_rejected(engine):
    store = an_app(engine).store
    assert "outbox_archive" not in store.table.metadata.tables
    with pytest.raises(ValueError, match=r"outbox_archive_table\(\), got 'outbox_message'"):
        SqlAlchemyOutboxStore(engine, archive=store.table)
    with pytest.raises(TypeError, match="archive"):
        SqlAlchemyOutboxStore(engine, archive=True)
    with pytest.raises(ConfigurationError, match="either archive or store"):
        an_app(engine, store=store, archive=True)
    with pytest.raises(OutboxSchemaError, match="outbox_archive does not exist"):
        an_app(engine, metadata=sa.MetaData(), archive=True).start()


@pytest.mark.parametrize("driver", ["sqlite", *ASYNC_DRIVERS])
def test_an_application_archives_the_outbox(driver, tmp_path):
    with database(driver, tmp_path) as direct:
        make_sqlite_safe(direct)
        url, metadata = direct.url.set(drivername=driver), sa.MetaData()
        app = an_app(
            direct if driver == "sqlite" else create_async_engine(url),
            metadata=metadata,
            archive=True,
            settings={"outbox.retention": "1min"},
        )
        metadata.create_all(direct)
        app.migrate()  # or the start would take the sent row for data of an earlier format
        send_long_ago(OutboxDatabase(direct, app.store.table), [a_message("old")])

        def is_done():
            tables = ("outbox_message", "outbox_archive")
            found = [column(direct, f"SELECT message_id FROM {table}") for table in tables]
            return found == [[], ["old"]]

        async def run():
            async with app.lifespan():
                await asyncio.to_thread(eventually, is_done)

        asyncio.run(run())
