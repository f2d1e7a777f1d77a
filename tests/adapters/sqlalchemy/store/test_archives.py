"""A purge deletes no row that belongs in an archive without copying it there."""

import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table, outbox_table
from pragmatic_ddd_sqlalchemy.store import maintenance
from pragmatic_ddd_sqlalchemy.store.archives import find_archive
from tests.support.databases import outbox_database, own_database, sqlite_engine, user_with
from tests.support.warning_codes import warning_codes


@pytest.fixture
def outbox(tmp_path):
    with outbox_database(sqlite_engine(tmp_path)) as outbox:
        yield outbox


@pytest.fixture
def archive(outbox):
    archive = outbox_archive_table(sa.MetaData())
    archive.create(outbox.engine)
    return archive


def add_old_sent_rows(outbox, names):
    store = outbox.store()
    store.store([a_message(name, of=name) for name in names])
    store.mark_sent(delivered(*store.claim_pending(batch_size=len(names), lease=A_MINUTE)))
    outbox.pass_time(dt.timedelta(hours=1))


@pytest.mark.parametrize("count", [1, 2, 3])
def test_every_purged_row_is_archived(outbox, archive, monkeypatch, count):
    monkeypatch.setattr(maintenance, "_ARCHIVED_PER_STATEMENT", 2)
    names = [f"m{number}" for number in range(count)]
    add_old_sent_rows(outbox, names)
    store = SqlAlchemyOutboxStore(outbox.engine, outbox.table, archive=archive)

    assert store.purge(older_than=A_MINUTE) == count

    with outbox.engine.connect() as connection:
        assert sorted(connection.scalars(sa.select(archive.c.message_id))) == names


@pytest.mark.usefixtures("archive")
def test_a_store_that_was_not_given_the_archive_purges_nothing(outbox, caplog):
    add_old_sent_rows(outbox, ["paid"])

    assert outbox.store().purge(older_than=A_MINUTE) == 0
    assert warning_codes(caplog) == ["unused-archive"]


def test_another_table_is_rejected_as_the_archive(outbox):
    with pytest.raises(ValueError, match="must be a table from outbox_archive_table"):
        SqlAlchemyOutboxStore(outbox.engine, outbox.table, archive=outbox.table)


def test_a_purge_fails_if_a_broken_archive_may_belong_to_its_outbox(outbox, archive):
    outbox_table(sa.MetaData(), "other_outbox").create(outbox.engine)
    add_old_sent_rows(outbox, ["paid"])
    with outbox.engine.begin() as connection:
        connection.exec_driver_sql(f"ALTER TABLE {archive.name} RENAME COLUMN id TO renamed")

    with pytest.raises(OutboxStoreError, match="no such column"):
        outbox.store().purge(older_than=A_MINUTE)


@pytest.mark.service("postgresql")
def test_an_archive_that_the_user_may_not_read_is_recognized_by_its_name(tmp_path):
    metadata = sa.MetaData()
    table = outbox_table(metadata)
    archive = outbox_archive_table(metadata)
    outbox_table(metadata, "other_outbox")
    with own_database("postgresql", tmp_path) as url:
        admin = sa.create_engine(url, poolclass=sa.NullPool)
        metadata.create_all(admin)
        with contextlib.closing(SqlAlchemyOutboxStore(admin, table)) as store:
            store.store([a_message()])

        with (
            user_with(admin, f"SELECT ON {table.name}") as restricted_url,
            sa.create_engine(restricted_url, poolclass=sa.NullPool).connect() as connection,
        ):
            assert find_archive(table, connection).name == archive.name
