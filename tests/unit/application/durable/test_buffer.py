"""Which claimed deliveries share a batch."""

import math

import pytest

from pragmatic_ddd.application.durable import buffer
from pragmatic_ddd.application.durable.buffer import ClaimBuffer
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from pragmatic_ddd.ports.deliveries import ClaimedDelivery, ClaimedQueue
from pragmatic_ddd.ports.outbox_message import OutboxMessage


@pytest.fixture(autouse=True)
def unlimited_hold(monkeypatch):
    monkeypatch.setattr(buffer, "_MAX_HOLD_SECONDS", math.inf)


def a_queue(number, **fields):
    """Return a queue whose only delivery has the id ``number``."""
    key = f"a{number}"
    message = OutboxMessage(
        message_id=key, aggregate_type="order", aggregate_id=key, event_type="step", payload=b"{}"
    )
    delivery = ClaimedDelivery(id=number, queue_key=key, message=message, **fields)
    return ClaimedQueue(
        key=key, subscriber="index", claim_token=key, deadline=math.inf, deliveries=[delivery]
    )


def batches_of(queues):
    handler = DurableHandler(call=lambda *_: None, batch_size=10)
    claims = buffer.ClaimBuffer(DurableSubscriber(name="index", handlers={"step": handler}))
    claims.add(queues)
    return [[item.delivery.id for item in batch] for batch in iter(claims.take, [])]


def test_a_batch_has_the_events_of_one_topic():
    queues = [a_queue(1, topic="orders"), a_queue(2, topic="returns"), a_queue(3, topic="orders")]

    assert batches_of(queues) == [[1, 3], [2]]


@pytest.mark.parametrize(
    "history", [{"takeovers": 1}, {"failures": 1}], ids=["takeover", "failure"]
)
def test_an_event_that_was_tried_before_joins_no_batch(history):
    queues = [a_queue(1), a_queue(2, **history), a_queue(3)]

    assert batches_of(queues) == [[1, 3], [2]]


@pytest.mark.parametrize("latest_only", [False, True])
def test_only_a_latest_only_subscriber_claims_nothing_ahead(latest_only):
    handler = DurableHandler(call=lambda *_: None, latest_only=latest_only)
    buffer = ClaimBuffer(DurableSubscriber(name="ship", handlers={"step": handler}))
    buffer._seconds_per_delivery = 0.001

    assert (buffer.demand() == 1) == latest_only
