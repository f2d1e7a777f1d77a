"""``latest_only=True`` skips the same deliveries if a subscriber has too many failures to read."""

import contextlib
import math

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
from tests.support.durable.service import HOUR, TABLES, Echo, Step, on_every_database, publish
from tests.support.durable.store_steps import SHIP, events, finish, labels

_FAILURES = "b1 c1 d1 e1 f1"


@pytest.fixture(autouse=True)
def _small_bounds(monkeypatch):
    monkeypatch.setattr(blocked_queues, "_FEW_DELIVERIES", 3)
    monkeypatch.setattr(blocked_queues, "_SWEEP_PAGE_SIZE", 2)
    monkeypatch.setattr(blocked_queues, "_SWEEP_INTERVAL_SECONDS", math.inf)


@pytest.fixture
def store(transactions):
    """A subscriber with more dead letters than a claim reads. The type ``echo`` has a delay."""
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)
    plain = attrs.evolve(SHIP, event_type="plain")
    store.register([SHIP, plain, attrs.evolve(SHIP, event_type="echo", delay=HOUR)])
    store.store(events(_FAILURES))
    fail(store, claim_latest(store))
    return store


def store_delayed(store, names):
    for label in names.split():
        store.store(events(label, event_type="echo"))


def poll(store, count=10):
    """Unlike ``drain``, it does not call ``has_work``, which searches exhaustively."""
    handled = []
    for _ in range(count):
        queues = claim_latest(store)
        finish(store, queues)
        handled += queues
    return labels(handled)


@on_every_database
@pytest.mark.parametrize("status", [DeliveryStatus.RETRYING, DeliveryStatus.FAILED])
def test_the_next_claim_finds_a_new_event(store, database, status):
    store.store(events("a1"))
    fail(store, claim_latest(store), status)
    store_delayed(store, "u1 v1 w1 x1")
    assert not poll(store, 2)

    store.store(events("a2"))

    assert labels(claim_latest(store)) == "a2"
    assert reasons(database).keys() == {"a1"}


@on_every_database
@pytest.mark.parametrize("handle", [poll, drain])
def test_an_event_that_arrived_during_the_failing_call_is_found(store, monkeypatch, handle):
    if handle is poll:
        monkeypatch.setattr(blocked_queues, "_SWEEP_INTERVAL_SECONDS", 0)
    store.store(events("a1"))
    running = claim_latest(store)
    store.store(events("a2"))
    store_delayed(store, "r1 s1 t1 u1 v1 w1 x1")
    assert not poll(store)

    fail(store, running)

    assert handle(store) == "a2"


def test_a_batch_that_is_larger_than_a_page_is_read_completely(store, monkeypatch):
    monkeypatch.setattr(blocked_queues, "_SWEEP_INTERVAL_SECONDS", 0)
    store.store(events("b2 c2 d2 e2 f2"))
    store_delayed(store, "u1 v1 w1 x1")

    assert sorted(poll(store).split()) == ["b2", "c2", "d2", "e2", "f2"]


def test_the_sweep_is_paced(store):
    store.store(events("f2"))
    store_delayed(store, "r1 s1 t1 u1 v1 w1 x1")
    assert not poll(store)


def test_queues_without_a_successor_are_examined_once(store, monkeypatch):
    monkeypatch.setattr(blocked_queues, "_SWEEP_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(superseding, "_STEP_QUEUES", 1)
    store.store(events("f2"))
    for label in ("b2", "c2", "d2", "e2"):
        store.store(events(label, event_type="plain"))

    assert poll(store, 20) == "f2"
    assert [store.claim([LATEST])[0].next_in for _ in range(6)] == [None] * 6
    assert not store.has_work([LATEST])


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
        publish(app, "r2 s2 t2 u2", kind=Echo)
        outbox.deliver()

        publish(app, "f2")
        publish(app, "v2 w2 x2 y2", kind=Echo)
        outbox.deliver()

    assert handled == ["f2"]
