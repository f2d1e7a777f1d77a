"""The migration requeues the deliveries whose queue an earlier release has deleted."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd_app.migration import heartbeats
from pragmatic_ddd_sqlalchemy.deliveries.orphans import damaged_queues, requeue_orphans
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
    publish,
    rows,
    states,
)
from tests.support.durable.store_steps import SHIP, claim, drain, events, finish, labels
from tests.support.waiting import eventually

pytestmark = on_every_database

_QUEUES = "SELECT * FROM durable_queue ORDER BY queue_key"
_DELIVERIES = "SELECT * FROM durable_delivery ORDER BY id"


@pytest.fixture
def store(new_store, engine):
    return new_store(engine)


@pytest.fixture
def migrate(new_engine, database, monkeypatch):
    """Migrate the stored deliveries as if an earlier release had left them."""
    monkeypatch.setattr(heartbeats, "QUIET_PERIOD", dt.timedelta())

    def run():
        with database.begin() as connection:
            connection.execute(sa.text("DELETE FROM outbox_format"))
            connection.execute(sa.text("DELETE FROM outbox_destination"))
        an_app(new_engine()).migrate()

    return run


def delete_queues(database):
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.queues))


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_worker_handles_deliveries_without_a_queue_after_the_migration(
    new_engine, database, migrate
):
    handled = []

    def new_app():
        app = an_app(new_engine())
        app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))
        app.subscriber("audit", event_type=Echo)(lambda event: None)
        return app

    relay = new_app()
    relay.start(except_subscribers="ship")
    try:
        publish(relay, "a1 a2")
        eventually(lambda: len(states(database)) == 2)
    finally:
        relay.shutdown()
    delete_queues(database)

    migrate()

    with new_app():
        eventually(lambda: handled == ["a1", "a2"])


def test_orphans_precede_the_later_events_that_are_waiting(store, migrate, database, caplog):
    store.store(events("a1 a2"))
    delete_queues(database)
    store.store(events("a3"))  # it shares its position with a1
    delete_queues(database)
    store.store(events("a4 a5"))

    migrate()

    queues = claim(store)
    assert labels(queues) == "a1 a2 a3 a4 a5"
    finish(store, queues)
    assert rows(database, _QUEUES) == []
    assert warnings(caplog) == []


def test_an_orphan_is_found_although_a_new_queue_covers_its_position(store, migrate, database):
    store.store(events("a1"))
    delete_queues(database)
    store.store(events("a2"))

    migrate()

    assert drain(store) == "a1 a2"


def test_orphans_do_not_overtake_an_earlier_one_that_a_new_queue_covers(
    store, migrate, database, caplog
):
    store.store(events("a1 a2"))
    delete_queues(database)
    store.store(events("a3"))
    # Once a3 has been handled, a1 is alone at the first position of the new queue.
    is_a3 = TABLES.deliveries.c.message_id == "a3"
    change(database, TABLES.deliveries, is_a3, status="DONE", seq=None)
    store.store(events("a4"))

    migrate()

    assert drain(store) == "a1 a2 a4"
    first, second = warnings(caplog)
    assert "event a1 " in first
    assert "event a2 " in second
    assert "A later event of that aggregate has already been handled" in second


def test_the_claim_of_a_killed_worker_ends(store, migrate, database):
    store.store(events("a1 a2"))
    finish(store, claim(store, limit=1))
    delete_queues(database)
    store.store(events("a3"))
    (killed,) = claim(store)

    migrate()

    with pytest.raises(ClaimLostError):
        store.complete(killed.deliveries)
    assert labels(claim(store)) == "a2 a3"


def test_a_requeued_dead_letter_blocks_its_successors_again(store, migrate, database):
    store.store(events("a1 a2"))
    change(database, TABLES.deliveries, TABLES.deliveries.c.message_id == "a1", status="FAILED")
    delete_queues(database)

    migrate()

    assert rows(database, "SELECT tail - head, due_at FROM durable_queue") == [(2, None)]


@pytest.mark.parametrize("status", ["PENDING", "RETRYING", "FAILED"])
def test_every_group_is_repaired_and_no_intact_queue_changes(
    store, transactions, migrate, database, status
):
    depot = SqlAlchemyDeliveryStore(transactions, TABLES, "depot", HOUR)
    depot.register([SHIP])
    store.store(events("a1"))
    depot.store(events("a1 b1"))
    change(database, TABLES.deliveries, status=status)
    delete_queues(database)
    depot.store(events("z1 z2"))
    assert labels(claim(depot)) == "z1 z2"
    (intact,) = rows(database, _QUEUES)

    migrate()

    assert intact in rows(database, _QUEUES)
    groups = "SELECT consumer_group FROM durable_queue ORDER BY consumer_group"
    assert rows(database, groups) == [("depot",), ("depot",), ("depot",), ("shop",)]


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_slower_run_changes_nothing_after_a_worker_has_started(
    store, transactions, migrate, database, is_finished
):
    store.store(events("a1"))
    delete_queues(database)
    (damaged,) = transactions.read(lambda connection: damaged_queues(TABLES, connection))
    migrate()
    queues = claim(store)
    if is_finished:
        finish(store, queues)
    before = rows(database, _QUEUES), rows(database, _DELIVERIES)

    transactions.write(lambda connection: requeue_orphans(TABLES, damaged, connection))

    assert (rows(database, _QUEUES), rows(database, _DELIVERIES)) == before
