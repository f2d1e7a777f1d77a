"""Deliveries whose queue was deleted are reported by ``doctor``, and requeued by a worker."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.deliveries import orphans
from pragmatic_ddd_sqlalchemy.deliveries.orphans import OrphanRepair, count_orphans
from pragmatic_ddd_sqlalchemy.operations.doctor.delivery_checks import delivery_problems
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
from tests.support.durable.sqlite_clock import wait_for_next_millisecond
from tests.support.durable.store_steps import claim, drain, events, finish, labels
from tests.support.waiting import eventually

pytestmark = on_every_database


@pytest.fixture
def store(new_store, engine):
    return new_store(engine)


@pytest.fixture
def repair(transactions):
    return OrphanRepair(transactions, TABLES, "shop")


def store_at_different_times(store, batches):
    """Keep the batches on separate pages: a page never splits deliveries that share a time."""
    for batch in batches:
        store.store(events(batch))
        wait_for_next_millisecond()


def delete_queues(database):
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.queues))


def orphan_count(database):
    with database.connect() as connection:
        return count_orphans(connection, TABLES, "shop", "ship")


def run_to_the_end(repair):
    """Return the subscribers that were woken."""
    woken = set()
    eventually(lambda: repair.step(woken.update) == HOUR)
    return woken


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_worker_handles_deliveries_without_a_queue_after_its_start(new_engine, database):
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

    with new_app():
        eventually(lambda: handled == ["a1", "a2"])


def test_doctor_reports_them_until_they_are_requeued(store, repair, database):
    def problems():
        with database.connect() as connection:
            return [found.problem for found in delivery_problems(TABLES, "shop", connection)]

    store.store(events("a1 a2 b1"))
    assert problems() == []
    delete_queues(database)

    (problem,) = problems()
    assert "subscriber ship of group shop has 3 events without a queue" in problem
    assert run_to_the_end(repair) == {"ship"}
    assert problems() == []


def test_doctor_checks_only_the_oldest_part_of_a_large_backlog(store, database, monkeypatch):
    monkeypatch.setattr(orphans, "_PAGE_SIZE", 1)
    store_at_different_times(store, ["a1", "b1", "c1", "d1", "e1"])
    change(database, TABLES.deliveries, TABLES.deliveries.c.message_id == "e1", status="FAILED")
    delete_queues(database)

    assert orphan_count(database) == 3  # a page ends with the next row, and each status has one


def test_orphans_precede_the_later_events_that_are_waiting(store, repair, database, caplog):
    store.store(events("a1 a2"))
    delete_queues(database)
    store.store(events("a3"))  # it shares its position with a1
    delete_queues(database)
    store.store(events("a4 a5"))
    assert orphan_count(database) == 3

    run_to_the_end(repair)

    queues = claim(store)
    assert labels(queues) == "a1 a2 a3 a4 a5"
    finish(store, queues)
    assert rows(database, "SELECT * FROM durable_queue") == []
    assert warnings(caplog) == []


def test_orphans_do_not_overtake_an_earlier_one_that_a_new_queue_covers(
    store, repair, database, caplog
):
    store.store(events("a1 a2"))
    delete_queues(database)
    store.store(events("a3"))
    # Once a3 has been handled, a1 is alone at the first position of the new queue.
    is_a3 = TABLES.deliveries.c.message_id == "a3"
    change(database, TABLES.deliveries, is_a3, status="DONE", seq=None)
    store.store(events("a4"))

    run_to_the_end(repair)

    assert drain(store) == "a1 a2 a4"
    first, second = warnings(caplog)
    assert "event a1 " in first
    assert "event a2 " in second


def test_an_overtaken_orphan_is_requeued_with_a_warning(store, repair, database, caplog):
    store.store(events("a1 a2"))
    finish(store, claim(store, limit=1))
    delete_queues(database)
    store.store(events("a3"))
    queues = claim(store)
    assert labels(queues) == "a3"

    # The queue is left alone while it is claimed.
    eventually(lambda: repair.step(set().update) == dt.timedelta(seconds=1))
    assert orphan_count(database) == 1
    store.complete(queues[0].deliveries)
    delete_queues(database)
    run_to_the_end(repair)

    assert labels(claim(store)) == "a2"
    (warning,) = warnings(caplog)
    assert "event a2 " in warning
    assert "A later event of that aggregate has already been handled" in warning


def test_a_requeued_dead_letter_blocks_its_successors_again(store, repair, database):
    store.store(events("a1 a2"))
    change(database, TABLES.deliveries, TABLES.deliveries.c.message_id == "a1", status="FAILED")
    delete_queues(database)

    run_to_the_end(repair)

    assert rows(database, "SELECT tail - head, due_at FROM durable_queue") == [(2, None)]
    assert orphan_count(database) == 0


def test_the_scan_covers_every_page_and_changes_no_other_queue(
    store, repair, database, monkeypatch
):
    monkeypatch.setattr(orphans, "_PAGE_SIZE", 1)
    monkeypatch.setattr(orphans, "_STEP_SECONDS", 0)
    store_at_different_times(store, ["a1", "b1 c1 d1", "e1", "f1"])
    delete_queues(database)
    store.store(events("z1 z2"))
    intact = "SELECT * FROM durable_queue WHERE tail = 2"
    before = rows(database, intact)

    run_to_the_end(repair)

    assert rows(database, intact) == before
    assert sorted(labels(claim(store)).split()) == ["a1", "b1", "c1", "d1", "e1", "f1", "z1", "z2"]


@pytest.fixture
def long_backlog(store, monkeypatch):
    """Store ten deliveries at different times. A page and a sample each hold two of them."""
    monkeypatch.setattr(orphans, "_PAGE_SIZE", 1)
    monkeypatch.setattr(orphans, "_MOVING_SAMPLE_SIZE", 1)
    store_at_different_times(store, [f"{aggregate}1" for aggregate in "abcdefghij"])


def make_orphans(database, aggregates):
    delivery = TABLES.deliveries.c
    start = dt.datetime.now(dt.UTC) - HOUR
    for position, aggregate in enumerate("abcdefghij"):
        stored_at = start + dt.timedelta(seconds=position)
        change(database, TABLES.deliveries, delivery.aggregate_id == aggregate, status_at=stored_at)
    keys = sa.select(delivery.queue_key).where(delivery.aggregate_id.in_(list(aggregates)))
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.queues).where(TABLES.queues.c.queue_key.in_(keys)))


def queue_count(database):
    return len(rows(database, "SELECT queue_key FROM durable_queue"))


@pytest.mark.usefixtures("long_backlog")
@pytest.mark.parametrize("aggregate", ["c", "j"])
def test_later_checks_reach_an_orphan_behind_deliveries_that_stay(
    repair, database, monkeypatch, aggregate
):
    monkeypatch.setattr(orphans.random, "random", lambda: 0.3)  # the first sample is e and f
    make_orphans(database, aggregate)

    run_to_the_end(repair)
    assert queue_count(database) == 9
    for _ in range(4):
        run_to_the_end(repair)

    assert queue_count(database) == 10


@pytest.mark.usefixtures("long_backlog")
def test_workers_that_check_only_once_reach_it_too(transactions, database):
    make_orphans(database, "j")

    eventually(lambda: run_to_the_end(OrphanRepair(transactions, TABLES, "shop")))

    assert queue_count(database) == 10


@pytest.mark.usefixtures("long_backlog")
def test_one_orphan_in_a_sample_leads_to_all_others(repair, database):
    make_orphans(database, "adj")

    run_to_the_end(repair)

    assert queue_count(database) == 10
