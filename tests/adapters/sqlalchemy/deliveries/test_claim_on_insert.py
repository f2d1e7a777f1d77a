"""A process claims a new event in the statement that stores it, if it can start it soon."""

import contextvars
import threading
import time

import attrs
import pytest

from pragmatic_ddd.application.background.threads import WakeUp
from pragmatic_ddd.application.durable.config import DurableConfig
from pragmatic_ddd.application.durable.processing import DeliveryProcessor
from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.application.durable.subscribers import (
    DurableHandler,
    DurableSubscriber,
    ThreadWorkers,
)
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    publish,
    rows,
)
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    labels,
    request_for,
)
from tests.support.waiting import eventually

CLAIMED = "SELECT claimed FROM durable_queue ORDER BY claimed"


@on_every_database
def test_only_new_queues_are_claimed_and_only_up_to_the_limit(warm_store):
    warm_store.store(events("a1"))

    stored = warm_store.store_and_claim(events("a2 b1 b2 c1"), [request_for(limit=2)])

    assert labels(stored.queues) == "b1"
    assert not stored.supplied
    assert sorted(labels(claim(warm_store)).split()) == ["a1", "a2", "c1"]
    finish(warm_store, stored.queues)
    assert labels(claim(warm_store)) == "b2"


@on_every_database
@pytest.mark.parametrize("obstacle", ["pause", "delay", "dependency", "event type"])
def test_an_event_that_cannot_start_is_not_claimed(warm_store, database, obstacle):
    request = request_for()
    if obstacle == "pause":
        change(database, TABLES.subscriptions, is_paused=1)
    elif obstacle == "delay":
        warm_store.register([attrs.evolve(SHIP, delay=HOUR)])
    elif obstacle == "dependency":
        warm_store.register([MAIL, attrs.evolve(SHIP, depends_on=["mail"])])
        request = request_for(depends_on=["mail"])
    else:
        request = request_for(event_type="other")

    for label in ("a1", "b1"):  # before and after the store has read the change
        assert not warm_store.store_and_claim(events(label), [request]).queues

    assert set(rows(database, CLAIMED)) == {(0,)}


@pytest.fixture
def claimed_on_insert(monkeypatch):
    """Collect the queues. The scheduler never ticks, so a missing wake-up fails the test."""
    monkeypatch.setattr("pragmatic_ddd.application.durable.scheduler._BUSY_TICK_SECONDS", 3600)
    monkeypatch.setattr("pragmatic_ddd.application.durable.scheduler._IDLE_TICK_SECONDS", 3600)
    store_and_claim = SqlAlchemyDeliveryStore.store_and_claim
    queues = []

    def record_claims(*arguments):
        stored = store_and_claim(*arguments)
        queues.extend(stored.queues)
        return stored

    monkeypatch.setattr(SqlAlchemyDeliveryStore, "store_and_claim", record_claims)
    return queues


@pytest.fixture
def app(new_engine):
    return an_app(new_engine(), {"durable.lease": "1h"})


def warm_up(app, handled, claimed_on_insert):
    """Publish until the first poll has ended, and an event is claimed on insert."""
    for aggregate in "nopqrstuvwxyz":
        publish(app, aggregate)
        eventually(lambda label=aggregate: label in handled)
        if claimed_on_insert:
            return aggregate
    pytest.fail("no event was claimed on insert")


def test_a_slow_subscriber_leaves_new_events_to_others(
    app, database, claimed_on_insert, monkeypatch
):
    monkeypatch.setattr("pragmatic_ddd.application.durable.buffer._PREFETCH_SECONDS", 0)
    handled = []
    may_return = threading.Event()

    @app.subscriber("ship")
    def ship(event: Step):
        handled.append(event.label)
        if claimed_on_insert:
            may_return.wait(PATIENCE.total_seconds())

    with app:
        try:
            warm_up(app, handled, claimed_on_insert)
            publish(app, "a1")
            eventually(
                lambda: not rows(database, "SELECT 1 FROM outbox_message WHERE status <> 'SENT'")
            )
            assert len(claimed_on_insert) == 1
        finally:
            may_return.set()
        eventually(lambda: "a1" in handled)


@pytest.mark.parametrize("has_dependent", [False, True])
def test_no_event_of_this_process_waits_for_a_deferred_release(
    app, database, claimed_on_insert, has_dependent
):
    handled = []

    def record_label(event: Step):
        handled.append(event.label)

    @app.subscriber("ship", concurrency=2)
    def ship(event: Step):
        if event.label == "b1":  # its successor arrives while it is running
            publish(app, "b2")
            query = "SELECT 1 FROM durable_delivery WHERE aggregate_id = 'b' AND seq = 1"
            eventually(lambda: rows(database, query))
        if not has_dependent:
            record_label(event)

    if has_dependent:
        app.subscriber("mail", depends_on=["ship"])(record_label)

    with app:
        warm_up(app, handled, claimed_on_insert)
        for published, expected in [("a1", "a1"), ("a2", "a2"), ("b1", "b2"), ("c1", "c1")]:
            publish(app, published)
            eventually(lambda label=expected: label in handled)

    assert rows(database, CLAIMED) == []


def test_a_partly_claimed_queue_leaves_its_subscriber_more_to_claim(warm_store):
    whole = warm_store.store_and_claim(events("a1"), [request_for(limit=1)])
    partial = warm_store.store_and_claim(events("b1 b2"), [request_for(limit=1)])

    assert whole.supplied == {"ship"}
    assert not partial.supplied


@pytest.fixture
def scheduler(warm_store, monkeypatch):
    """A scheduler whose rounds the test runs, and whose workers never start."""
    monkeypatch.setattr(DeliveryScheduler, "is_alive", True)
    monkeypatch.setattr(ThreadWorkers, "start", lambda *_: None)
    subscriber = DurableSubscriber(
        name="ship", handlers={"step": DurableHandler(call=lambda *_: None)}
    )
    processor = DeliveryProcessor(store=warm_store, serializer=None, metrics=NoMetrics())
    scheduler = DeliveryScheduler(processor, [subscriber], DurableConfig(poll_interval=HOUR))
    scheduler._round()
    return scheduler


@pytest.mark.slow
def test_a_new_event_does_not_overtake_a_known_backlog(scheduler, warm_store, claimed_on_insert):
    warm_store.store(events("a1"))
    scheduler.wake(["ship"])

    scheduler.submit(events("b1"))

    assert not claimed_on_insert


class Clock:
    """The time of the scheduler and its buffers, which only the test advances."""

    def __init__(self):
        self.now = time.monotonic()

    def monotonic(self):
        return self.now


@pytest.fixture
def clock(scheduler, monkeypatch):
    clock = Clock()
    monkeypatch.setattr("pragmatic_ddd.application.durable.scheduler.time", clock)
    monkeypatch.setattr("pragmatic_ddd.application.durable.buffer.time", clock)
    return clock


@pytest.fixture
def busy_buffer(scheduler, clock, claimed_on_insert):
    """Its only worker is handling an event. It claims four events ahead, two of them on insert."""
    buffer = scheduler._buffers["ship"]
    buffer._seconds_per_delivery = 0.09
    scheduler.submit(events("z1"))
    assert buffer.take()
    claimed_on_insert.clear()
    return buffer


def test_a_busy_subscriber_claims_half_of_its_prefetch_on_insert(
    scheduler, busy_buffer, claimed_on_insert
):
    for label in ("a1", "b1", "c1"):
        scheduler.submit(events(label))

    assert labels(claimed_on_insert) == "a1 b1"


@pytest.mark.usefixtures("busy_buffer")
@pytest.mark.parametrize("obstacle", ["stalled", "rate limit", "latest_only", "pause", "shutdown"])
def test_a_busy_subscriber_claims_nothing_that_it_may_not_start_soon(
    scheduler, clock, database, claimed_on_insert, obstacle
):
    buffer = scheduler._buffers["ship"]
    if obstacle == "stalled":
        clock.now += 1.5
    elif obstacle == "rate limit":
        buffer.subscriber = attrs.evolve(buffer.subscriber, limiter=object())
    elif obstacle == "latest_only":
        buffer._claims_ahead = False
    elif obstacle == "pause":
        change(database, TABLES.subscriptions, is_paused=1)
    else:
        scheduler._shutdown.begin()

    scheduler.submit(events("a1"))

    assert not claimed_on_insert


def test_new_events_overtake_a_due_claim_only_briefly(
    scheduler, busy_buffer, clock, claimed_on_insert
):
    scheduler.wake(["ship"])
    clock.now += 0.06
    scheduler.submit(events("a1"))
    scheduler.wake(["ship"])
    clock.now += 0.06
    scheduler.submit(events("b1"))

    assert labels(claimed_on_insert) == "a1"


def test_a_wake_up_during_a_claim_still_ends_the_overtaking(
    scheduler, busy_buffer, clock, claimed_on_insert, monkeypatch
):
    claim_queues = SqlAlchemyDeliveryStore.claim

    def claim_and_wake(*arguments):
        claims = claim_queues(*arguments)
        scheduler.wake(["ship"])
        return claims

    monkeypatch.setattr(SqlAlchemyDeliveryStore, "claim", claim_and_wake)
    scheduler.wake(["ship"])
    scheduler._round()
    clock.now += 0.2

    scheduler.submit(events("a1"))

    assert not claimed_on_insert


def test_nothing_overtakes_the_backlog_that_a_claim_has_left(
    scheduler, busy_buffer, warm_store, claimed_on_insert
):
    warm_store.store(events("a1 b1 c1 d1 e1 f1"))
    scheduler.wake(["ship"])
    scheduler._round()
    while busy_buffer.take():
        pass
    assert busy_buffer.prefetch_capacity()

    scheduler.submit(events("g1"))

    assert not claimed_on_insert


def test_events_claimed_ahead_are_released_if_the_handler_stalls(
    scheduler, busy_buffer, clock, warm_store, claimed_on_insert
):
    scheduler.submit(events("a1"))
    assert labels(claimed_on_insert) == "a1"
    clock.now += 1.5

    scheduler._round()

    assert labels(claim(warm_store)) == "a1"


def test_a_worker_between_two_batches_asks_for_no_claim(scheduler, busy_buffer):
    """Otherwise it would wake the scheduler, which releases queues in every round."""
    scheduler.submit(events("a1"))
    (item,) = busy_buffer.running()
    item.queue.finished = 1
    busy_buffer._seconds_per_delivery = 0.01
    busy_buffer.put_back([item])

    assert busy_buffer.demand() == 0
    assert busy_buffer.prefetch_capacity()


def test_consecutive_events_share_a_deferred_release(scheduler, busy_buffer, monkeypatch):
    def finish_batch(_processor, _subscriber, batch, _replace_worker):
        batch[0].queue.finished += 1

    monkeypatch.setattr(DeliveryProcessor, "process", finish_batch)
    scheduler.submit(events("a1 b1"))
    scheduler._has_just_released = True
    wake_ups = []
    monkeypatch.setattr(WakeUp, "notify", wake_ups.append)

    scheduler._work(busy_buffer)

    assert labels(busy_buffer.collect()) == "a1 b1"
    assert not wake_ups


def test_a_release_is_not_deferred_once_the_queue_has_another_event(scheduler, claimed_on_insert):
    scheduler.submit(events("a1"))
    (queue,) = claimed_on_insert
    queue.finished = 1
    scheduler._has_just_released = True
    assert scheduler._may_defer(queue)

    scheduler.submit(events("a2"))

    assert not scheduler._may_defer(queue)


def test_a_worker_is_not_started_in_the_context_of_the_storing_thread(scheduler, monkeypatch):
    tenant = contextvars.ContextVar("tenant", default=None)
    tenant.set("a")
    seen = []
    monkeypatch.setattr(ThreadWorkers, "start", lambda *_: seen.append(tenant.get()))

    scheduler.submit(events("a1"))

    assert seen == [None]


def test_nothing_is_claimed_before_the_next_turn_of_a_rate_limit(scheduler, database, monkeypatch):
    monkeypatch.setattr(DeliveryProcessor, "throttled_until", lambda *_: float("inf"))

    scheduler.submit(events("a1"))
    scheduler._round()

    assert rows(database, CLAIMED) == [(0,)]
