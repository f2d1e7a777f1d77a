"""Messages and claimed queues from labels: ``a2`` is the second event of the aggregate ``a``."""

import datetime as dt
import math

from pragmatic_ddd.application.durable.config import Retry, backoff_of
from pragmatic_ddd.application.durable.outcomes import Item
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import ClaimedDelivery, ClaimedQueue, DeliveryStatus
from pragmatic_ddd.ports.outbox_message import OutboxMessage


class Step(DomainEvent, name="unit.durable.step"):
    pass


def seconds(number):
    return dt.timedelta(seconds=number)


def a_message(label, **fields):
    defaults = {
        "aggregate_type": "order",
        "aggregate_id": label[0],
        "event_type": Step.event_type,
        "payload": label.encode(),
    }
    return OutboxMessage(message_id=label, **defaults | fields)


def received(labels):
    return [ReceivedEvent(message=a_message(label)) for label in labels.split()]


def a_delivery(label="a1", *, row=1, message=None, **history):
    message = message or a_message(label)
    return ClaimedDelivery(id=row, queue_key=label[0], message=message, **history)


def queue_of(*deliveries, subscriber="ship", **fields):
    return ClaimedQueue(
        key=deliveries[0].queue_key,
        subscriber=subscriber,
        claim_token="token",
        deliveries=deliveries,
        **{"deadline": math.inf} | fields,
    )


def queues(labels, *, subscriber="ship", **history):
    """Return a queue for each aggregate. The events have arrived in the order of their labels."""
    by_aggregate = {}
    for row, label in enumerate(labels.split(), start=1):
        by_aggregate.setdefault(label[0], []).append(a_delivery(label, row=row, **history))
    return [queue_of(*deliveries, subscriber=subscriber) for deliveries in by_aggregate.values()]


def a_queue(labels="a1", **history):
    (queue,) = queues(labels, **history)
    return queue


def batch_of(claimed):
    items = [Item(queue, delivery) for queue in claimed for delivery in queue.deliveries]
    return sorted(items, key=lambda item: item.delivery.id)


def labels_of(deliveries):
    return [delivery.message.message_id for delivery in deliveries]


def delay_without_jitter(policy, failures):
    backoff = backoff_of(policy) if isinstance(policy, Retry) else policy
    return backoff.longest_delay(failures)


def describe(result):
    """Return a result in words. Only a retry that uses an attempt is called a retry."""
    if result is None:
        return None
    if result.status is DeliveryStatus.FAILED:
        return "dead letter"
    return f"{'retry' if result.counted else 'wait'} {result.retry_in.total_seconds():g} s"


def progress(claimed):
    """Return the number of finished deliveries and the result of each queue."""
    return [(queue.finished, describe(queue.result)) for queue in claimed]
