"""``latest_only=True`` together with a rate limit, and with ``depends_on``."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd.application.durable.buffer import ClaimBuffer
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from pragmatic_ddd.errors import ConfigurationError
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    change,
    on_every_database,
)
from tests.support.durable.store_steps import SHIP, events, finish, request_for

SECOND = dt.timedelta(seconds=1)
LATEST = attrs.evolve(request_for(), latest_only={"step"})


@pytest.fixture
def store(new_store, engine):
    return new_store(engine)


def store_one_by_one(store, database, names, first_due_at):
    """Store events that are due a second apart, whatever the resolution of the clock."""
    deliveries = TABLES.deliveries
    queues = TABLES.queues
    for index, name in enumerate(names.split()):
        store.store(events(name))
        due_at = first_due_at + index * SECOND
        change(database, deliveries, deliveries.c.message_id == name, due_at=due_at)
        is_new_queue = queues.c.due_at > dt.datetime.now(dt.UTC) - HOUR / 2
        change(database, queues, is_new_queue, due_at=due_at)


def claim_latest(store, request=LATEST):
    return store.claim([request])[0].queues


@on_every_database
@pytest.mark.parametrize("concurrency", [2, 4])
def test_aggregates_take_turns_if_each_claim_gets_one_call(store, database, concurrency):
    handler = DurableHandler(call=lambda *_: None, latest_only=True)
    subscriber = DurableSubscriber(name="ship", handlers={"step": handler}, concurrency=concurrency)
    start = dt.datetime.now(dt.UTC) - HOUR
    handled = []
    for version in range(1, 9):
        feed = " ".join(f"{aggregate}{version}" for aggregate in "abcd")
        store_one_by_one(store, database, feed, start + version * 10 * SECOND)
        claimed = claim_latest(store, subscriber.request(concurrency))
        buffer = ClaimBuffer(subscriber)
        buffer.add(claimed)
        (with_turn,) = buffer.take()
        finish(store, [with_turn.queue])
        assert not store.release([queue for queue in claimed if queue is not with_turn.queue])
        handled.append(with_turn.delivery.message.message_id)

    assert " ".join(handled) == "a1 b2 c3 d4 a5 b6 c7 d8"


def test_a_successor_keeps_its_delay(store, database):
    store_one_by_one(store, database, "a1", dt.datetime.now(dt.UTC) - HOUR)
    store.register([attrs.evolve(SHIP, delay=HOUR)])
    store.store(events("a2"))

    assert not claim_latest(store)
    assert not claim_latest(store)
    assert not store.has_work([LATEST])


def dependency_problems(app):
    return [finding for finding in app.diagnose() if "latest_only" in finding.problem]


def test_a_latest_only_dependency_is_rejected_at_the_start_and_by_doctor(app):
    app.subscriber("mail", event_type=Step, depends_on=["render"])(lambda _: None)
    app.subscriber("mail", event_type=Echo, depends_on=["render"])(lambda _: None)
    app.subscriber("render", event_type=Step | Echo, latest_only=True)(lambda _: None)

    (finding,) = dependency_problems(app)
    with pytest.raises(ConfigurationError, match="'mail' depends on 'render'") as raised:
        app.start()

    assert f"{finding.problem}: {finding.fix}" in str(raised.value)
    assert finding.severity == "error"


def test_a_dependency_that_skips_only_other_events_is_accepted(app):
    app.subscriber("render", event_type=Step)(lambda _: None)
    app.subscriber("render", event_type=Echo, latest_only=True)(lambda _: None)
    app.subscriber("mail", event_type=Step, depends_on=["render"], latest_only=True)(lambda _: None)

    with app:
        assert dependency_problems(app) == []
