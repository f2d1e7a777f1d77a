"""The purge of an outbox whose rows an absent subscriber has not received. It needs no broker."""

import json
import sys
import types

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.background.deferral import Deferral
from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS, DatabaseChecks
from pragmatic_ddd_sqlalchemy.store import kept_rows
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.app.runtime.absence.shop import DAY, WEEK
from tests.support.databases import user_with
from tests.support.durable.aging import age_tables
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    change,
    on_every_database,
    on_postgresql,
    rows,
)
from tests.support.shops.redis import a_stored_event


class Outbox:
    """The subscriber ``ledger`` of the group ``shop`` subscribes to ``Step``, and has no worker."""

    def __init__(self, engine, transactions):
        self.engine = engine
        self.store = SqlAlchemyOutboxStore(engine)
        self.deliveries = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)
        self.subscription = Registration(subscriber="ledger", event_type=Step.event_type)
        self.deliveries.register([self.subscription])
        age_tables(engine, HOUR / 60)

    def send(self, ids, receipt="1-0 on orders", *, is_received=False):
        """The ids that start with ``s`` are of a ``Step``."""
        messages = [
            a_stored_event(
                message_id=name, event_type=(Step if name[0] == "s" else Echo).event_type
            )
            for name in ids.split()
        ]
        self.store.store(messages)
        columns = outbox_message.c
        sent = {"status": "SENT", "sent_at": columns.created_at, "receipt": receipt}
        change(self.engine, outbox_message, columns.sent_at.is_(None), **sent)
        if is_received:
            self.deliveries.store([ReceivedEvent(message=message) for message in messages])

    def purge(self, batch_size=1000):
        return self.store.purge(older_than=WEEK, batch_size=batch_size)

    def left(self):
        found = rows(self.engine, "SELECT message_id FROM outbox_message ORDER BY id")
        return " ".join(name for (name,) in found)


@pytest.fixture
def outbox(engine, transactions):
    outbox = Outbox(engine, transactions)
    yield outbox
    outbox.store.close()


@pytest.fixture
def pages(monkeypatch):
    """The ids in each page of three rows that a purge reads."""
    found = []
    read_sent = kept_rows.read_sent

    def read(*arguments, **options):
        page = read_sent(*arguments, **options)
        found.append([row.id for row in page])
        return page

    monkeypatch.setattr(kept_rows, "_PAGE_SIZE", 3)
    monkeypatch.setattr(kept_rows, "read_sent", read)
    return found


@on_every_database
def test_only_what_an_absent_subscriber_has_not_received_is_kept(outbox, engine):
    outbox.send("s1 e2")
    outbox.send("s3", is_received=True)
    outbox.send("s4", STORED_RECEIPT)
    outbox.send("s5", "in-process: ledger")
    outbox.send("s6 s7", None)
    change(engine, outbox_message, outbox_message.c.message_id == "s7", status="SKIPPED")
    age_tables(engine, WEEK + DAY)
    outbox.send("e8")

    assert outbox.purge() == 5
    assert outbox.left() == "s1 s6 e8"

    outbox.deliveries.heartbeat([outbox.subscription])
    assert outbox.purge() == 2


def test_rows_from_before_the_subscription_are_purged(outbox, engine):
    outbox.send("s1")
    age_tables(engine, DAY)
    outbox.deliveries.heartbeat([outbox.subscription])
    age_tables(engine, WEEK)

    assert outbox.purge() == 1


@on_every_database
def test_kept_rows_neither_stop_the_purge_nor_are_read_again(outbox, engine, pages):
    outbox.send("s1 s2 s3 s4 e5 s6 e7 e8 s9 e10 e11 s12")
    change(engine, outbox_message, sent_at=last_sent_at(engine))  # equal times span the pages
    age_tables(engine, WEEK + DAY)

    assert [outbox.purge(batch_size=2) for _ in range(3)] == [2, 2, 1]
    assert outbox.left() == "s1 s2 s3 s4 s6 s9 s12"
    pages.clear()
    assert outbox.purge() == 0
    assert pages == [[]]


def last_sent_at(engine):
    with engine.connect() as connection:
        return connection.scalar(sa.select(sa.func.max(outbox_message.c.sent_at)))


def test_a_relay_passes_many_kept_rows_in_several_purges(outbox, engine, pages, monkeypatch):
    monkeypatch.setattr(kept_rows, "_MAX_BACKGROUND_PAGES", 1)
    outbox.send("s1 s2 s3 s4 e5")
    age_tables(engine, WEEK + DAY)

    assert [Deferral().run(outbox.purge) for _ in range(2)] == [0, 1]


def test_the_other_rows_are_still_archived(outbox, engine):
    archive = outbox_archive_table(sa.MetaData())
    archive.create(engine)
    outbox.store = SqlAlchemyOutboxStore(engine, archive=archive)
    outbox.send("s1 e2")
    age_tables(engine, WEEK + DAY)

    assert outbox.purge() == 1
    assert rows(engine, "SELECT message_id FROM outbox_archive") == [("e2",)]


def test_a_purge_needs_no_durable_tables(outbox, engine):
    outbox.send("s1")
    age_tables(engine, WEEK + DAY)
    TABLES.subscriptions.drop(engine)

    assert outbox.purge() == 1


@on_postgresql
@pytest.mark.parametrize("tables", ["outbox_message", "outbox_message, durable_subscription"])
def test_a_relay_that_may_not_read_the_durable_tables_still_purges(outbox, database, tables):
    outbox.send("s1")
    age_tables(database, WEEK + DAY)

    with user_with(database, f"SELECT, UPDATE, DELETE ON {tables}") as url:
        store = SqlAlchemyOutboxStore(sa.create_engine(url, poolclass=sa.NullPool))
        assert store.purge(older_than=WEEK) == 1
        store.close()


@on_every_database
def test_status_counts_kept_rows_and_its_command_releases_them(outbox, database, capsys):
    outbox.send("s1 s2 e3")
    age_tables(database, WEEK + DAY)
    target = ["--database", database.url.render_as_string(hide_password=False)]
    assert outbox.purge() == 1

    main(["status", "--json", *target])

    report = json.loads(capsys.readouterr().out)
    assert report["subscribers"][0]["kept_in_outbox"] == {Step.event_type: 2}
    (problem,) = [each for each in report["problems"] if each["code"] == "kept-rows"]
    assert not problem["fails_check"]
    command = problem["problem"].split("`")[1].split()[1:]
    assert main([*command, "--yes", *target]) == 0
    assert outbox.purge() == 2


@on_every_database
def test_doctor_does_not_take_kept_rows_for_a_missing_relay(outbox, database):
    outbox.send("s1 s2 e3")
    age_tables(database, WEEK + DAY)

    def findings():
        checks = DatabaseChecks(outbox.store, config=OutboxRelayConfig(retention=WEEK))
        return checks.run(skip=set(CHECKS) - {"relay"})[CHECKS.index("relay")].findings

    (finding,) = findings()
    assert "have not been purged, such as e3" in finding.problem
    assert outbox.purge() == 1
    assert not findings()


def test_status_of_an_application_names_the_kept_rows_of_another_group(
    outbox, engine, capsys, monkeypatch
):
    outbox.send("s1 s2")
    age_tables(engine, WEEK + DAY)
    router = Router()
    router.subscriber("ledger", event_type=Step)(lambda _: None)
    app = Application.service("successor", engine, metadata=sa.MetaData(), routers=[router])
    monkeypatch.setitem(sys.modules, "successor", types.SimpleNamespace(app=app))
    target = ["--app", "successor:app"]

    main(["status", "--json", *target])

    report = json.loads(capsys.readouterr().out)
    (problem,) = [each for each in report["problems"] if each["code"] == "kept-rows"]
    assert "ledger of group shop has not received at least 2 messages" in problem["problem"]
    assert not problem["fails_check"]
    command = problem["problem"].split("`")[1].split()[1:]
    assert main([*command, "--yes", *target]) == 0
    assert outbox.purge() == 2
