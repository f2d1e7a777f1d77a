"""``latest_only=True`` skips the same deliveries if a subscriber has too many failures to read."""

import contextlib
import datetime as dt
import types

import attrs
import pytest

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.deliveries import blocked_queues, superseding
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.adapters.sqlalchemy.deliveries.test_latest_only import (
    LATEST,
    claim_latest,
    drain,
    fail,
    reasons,
)
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    change,
    on_every_database,
    publish,
)
from tests.support.durable.store_steps import SHIP, claim, events, finish, labels

_FAILURES = "b1 c1 d1 e1 f1"
_BLOCKING = [DeliveryStatus.RETRYING, DeliveryStatus.FAILED]


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The time that paces the sweep, which has small pages."""
    clock = types.SimpleNamespace(seconds=0.0, monotonic=lambda: clock.seconds)
    monkeypatch.setattr(blocked_queues, "time", clock)
    monkeypatch.setattr(blocked_queues, "_FEW_DELIVERIES", 3)
    monkeypatch.setattr(blocked_queues, "_SWEEP_PAGE_SIZE", 2)
    return clock


@pytest.fixture
def store(transactions):
    """A subscriber with more dead letters than a claim reads. They have failed in one batch.

    The type ``echo`` has a delay, and ``plain`` does not have the option.
    """
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)
    plain = attrs.evolve(SHIP, event_type="plain")
    store.register([SHIP, plain, attrs.evolve(SHIP, event_type="echo", delay=HOUR)])
    store.store(events(_FAILURES))
    fail(store, claim_latest(store))
    return store


@pytest.fixture
def poll(clock):
    """Unlike ``drain``, it does not call ``has_work``, which searches exhaustively."""

    def poll(store, count=6, *, interval=1):
        handled = []
        for _ in range(count):
            clock.seconds += interval
            queues = claim_latest(store)
            finish(store, queues)
            handled += queues
        return labels(handled)

    return poll


def hide_pending_events(store):
    """Store newer ones, which stay pending."""
    for label in ("u1", "v1", "w1"):
        store.store(events(label, event_type="echo"))


def set_times(database, names):
    """Give deliveries distinct times in the past, since SQLite has only milliseconds."""
    deliveries = TABLES.deliveries
    for index, label in enumerate(names.split()):
        moment = dt.datetime(2020, 1, 1, microsecond=index * 1000, tzinfo=dt.UTC)
        change(database, deliveries, deliveries.c.message_id == label, status_at=moment)


@on_every_database
@pytest.mark.parametrize("status", _BLOCKING)
def test_the_next_claim_finds_a_new_event(store, database, status):
    store.store(events("a1"))
    fail(store, claim_latest(store), status)
    hide_pending_events(store)
    set_times(database, "b1 c1 d1 u1 v1 w1")
    assert not claim_latest(store)

    store.store(events("a2"))

    assert labels(claim_latest(store)) == "a2"
    assert reasons(database).keys() == {"a1"}


@pytest.mark.parametrize("status", _BLOCKING)
def test_the_sweep_finds_an_event_that_arrived_during_the_failing_call(
    store, database, poll, status
):
    store.store(events("a1"))
    running = claim_latest(store)
    store.store(events("a2"))
    hide_pending_events(store)
    set_times(database, "a2 b1 c1 d1")
    assert not poll(store)

    fail(store, running, status)

    assert poll(store) == "a2"


@on_every_database
def test_the_sweep_passes_a_batch_that_is_larger_than_a_page(store, database, transactions, poll):
    store.store(events("a1 g1 h1 i1"))
    fail(store, claim_latest(store))
    store.store(events("a2 b2 c2 d2 e2 f2"))
    hide_pending_events(store)
    set_times(database, "g1 h1 i1 a1 a2 b2 c2 d2 e2 f2")
    new_process = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)

    handled = poll(new_process, 2, interval=0)  # a page with a result is followed by the next

    assert sorted(handled.split()) == ["a2", "b2", "c2", "d2", "e2", "f2"]


@pytest.mark.parametrize("is_exhaustive", [False, True])
def test_a_dead_letter_supersedes_another(store, database, poll, is_exhaustive):
    """A batch that commits early and then fails leaves such a queue, before the option is set."""
    store.store(events("a1 a2"))
    fail(store, claim(store))
    change(database, TABLES.deliveries, TABLES.deliveries.c.message_id == "a2", status="FAILED")
    set_times(database, "b1 c1 d1")

    assert not (drain(store) if is_exhaustive else poll(store, interval=10))
    assert reasons(database).keys() == {"a1"}


@pytest.mark.parametrize(("has_backlog", "interval"), [(True, 0.5), (False, 10)])
def test_the_sweep_is_paced(store, poll, monkeypatch, has_backlog, interval):
    store.store(events("b2", event_type="plain"))  # finding it again does not hurry the sweep
    assert not poll(store, 1, interval=10)
    if has_backlog:
        hide_pending_events(store)
    sweep = blocked_queues.BlockedQueues._sweep
    pages = []
    monkeypatch.setattr(
        blocked_queues.BlockedQueues, "_sweep", lambda *arguments: pages.append(sweep(*arguments))
    )

    assert not poll(store, 24, interval=interval / 4)

    assert len(pages) == 6


def test_queues_without_a_successor_are_examined_once(store, database, poll, clock, monkeypatch):
    monkeypatch.setattr(superseding, "_STEP_QUEUES", 1)
    store.store(events("f2"))
    store.store(events("b2 c2 d2 e2", event_type="plain"))
    hide_pending_events(store)
    set_times(database, "f2 b2 c2 d2 e2")
    assert poll(store, 10) == "f2"

    for _ in range(8):  # several sweeps
        clock.seconds += 1
        assert store.claim([LATEST])[0].next_in > dt.timedelta()
    assert not store.has_work([LATEST])


def test_a_queue_is_forgotten_once_it_is_no_longer_blocked(store, poll):
    store.store(events("b2", event_type="plain"))
    assert not poll(store, 1)
    search = store._claimer._superseder._blocked._searches["ship"]
    assert len(search.without_successor) == 1

    store.store(events("b3"))

    assert poll(store, 10, interval=10) == "b2 b3"
    assert not search.without_successor


def test_nothing_is_skipped_behind_a_dead_letter_without_the_option(store, database):
    store.store(events("a1", event_type="plain"))
    fail(store, claim_latest(store))
    store.store(events("a2 a3"))

    assert not drain(store)
    assert not reasons(database)


def test_the_tester_does_not_wait_for_the_sweep(app, outbox_tester):
    handled = []

    def ship(event):
        if event.label.endswith("1"):
            raise KeyError("no stock")
        handled.append(event.label)

    options = {"latest_only": True, "retry": Retry(attempts=1)}
    app.subscriber("ship", event_type=Step, **options)(ship)
    app.subscriber("ship", event_type=Echo, delay=HOUR, **options)(ship)
    with contextlib.closing(outbox_tester(app)) as outbox:
        publish(app, _FAILURES)
        outbox.deliver(raise_errors=False)
        publish(app, "g1")
        outbox.deliver(raise_errors=False)

        publish(app, "g2")
        publish(app, "v2 w2 x2 y2", kind=Echo)
        outbox.deliver()

    assert handled == ["g2"]
