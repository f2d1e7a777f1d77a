"""A process that was not given the archive of its outbox."""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    make_sqlite_safe,
    outbox_archive_table,
    outbox_table,
)
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.shop import an_app
from tests.support.databases import EVERY_DATABASE, own_database


@pytest.fixture
def engine(request, tmp_path):
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        engine = make_sqlite_safe(sa.create_engine(url))
        yield engine
        engine.dispose()


def new_store(engine, outbox="outbox_message", *, archive=None, schema=None):
    metadata = sa.MetaData(schema=schema)
    table = outbox_table(metadata, outbox)
    archive_table = outbox_archive_table(metadata, archive) if archive else None
    metadata.create_all(engine)
    return SqlAlchemyOutboxStore(engine, table, archive=archive_table)


def send_and_purge(store, aggregate_type="shop.order"):
    store.store([attrs.evolve(a_message(), aggregate_type=aggregate_type)])
    store.mark_sent(delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE)))
    return store.purge(older_than=dt.timedelta())


@pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)
def test_rows_are_kept_until_the_archive_is_renamed(engine, caplog):
    new_store(engine, archive="event_history")
    store = new_store(engine)

    assert [send_and_purge(store), send_and_purge(store)] == [0, 0]
    assert caplog.text.count("has the archive event_history") == 1

    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE event_history RENAME TO old_history")
    assert send_and_purge(store) == 3


@pytest.mark.parametrize(
    ("outbox", "archive"), [("outbox_message", "outbox_archive"), ("orders", "orders_archive")]
)
def test_an_archive_protects_only_its_own_outbox(engine, outbox, archive):
    archiving = new_store(engine, outbox, archive=archive)
    other_service = new_store(engine, "billing_outbox")

    assert send_and_purge(new_store(engine, outbox)) == 0
    assert send_and_purge(archiving) == 2
    assert send_and_purge(new_store(engine, outbox)) == 0
    assert send_and_purge(other_service, "billing.invoice") == 1


@pytest.mark.parametrize("archive", ["outbox_archive", "history"])
def test_an_archive_is_recognized_by_its_aggregate_types(engine, archive):
    new_store(engine)
    send_and_purge(new_store(engine, "billing_outbox", archive=archive), "billing.invoice")

    assert send_and_purge(new_store(engine, "billing_outbox"), "billing.invoice") == 0
    assert send_and_purge(new_store(engine)) == 1


@pytest.mark.parametrize("engine", EVERY_DATABASE[1:2], indirect=True)
def test_an_archive_protects_only_its_own_schema(engine):
    with engine.begin() as connection:
        connection.exec_driver_sql('CREATE SCHEMA "Billing"')
    new_store(engine, archive="outbox_archive", schema="Billing")
    translated = engine.execution_options(schema_translate_map={None: "Billing"})

    assert send_and_purge(new_store(engine)) == 1
    assert send_and_purge(new_store(translated)) == 0


@pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")
def test_the_command_needs_an_application_even_if_the_default_archive_is_empty(engine, capsys):
    new_store(engine)
    new_store(engine, "billing_outbox", archive="outbox_archive")
    target = ["--database", str(engine.url), "--table", "billing_outbox"]

    assert main(["purge", *target, "--older-than", "0s", "--yes"]) == 2
    assert "pass --app" in capsys.readouterr().err


def test_another_outbox_with_an_aggregate_index_is_not_an_archive(engine, caplog):
    former_table = outbox_table(sa.MetaData(), aggregate_index=True)
    former_table.create(engine)
    SqlAlchemyOutboxStore(engine, former_table).store([a_message()])

    assert send_and_purge(new_store(engine, "shop_outbox"), a_message().aggregate_type) == 1
    assert "has the archive" not in caplog.text


def test_recurring_events_do_not_identify_an_archive(engine):
    send_and_purge(new_store(engine, archive="outbox_archive"), TICK_AGGREGATE_TYPE)

    assert send_and_purge(new_store(engine, "billing_outbox"), TICK_AGGREGATE_TYPE) == 1


def test_doctor_warns_about_a_relay_without_the_archive(engine):
    new_store(engine, archive="outbox_archive")

    def findings(**arguments):
        app = an_app(engine, metadata=sa.MetaData(), **arguments)
        results = app.run_checks(skip=set(CHECKS) - {"relay"})
        return [finding for result in results for finding in result.findings]

    (finding,) = findings()
    assert finding.severity == "warning"
    assert "archive=True" in finding.fix
    assert findings(archive=True) == findings(roles=[]) == []
