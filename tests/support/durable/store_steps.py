"""The steps of tests that call the delivery store directly."""

from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import ClaimRequest, Registration

SHIP = Registration(subscriber="ship", event_type="step")
MAIL = Registration(subscriber="mail", event_type="step")


def events(labels, **fields):
    defaults = {"aggregate_type": "order", "event_type": "step", "payload": b"{}"}
    return [
        ReceivedEvent(
            message=OutboxMessage(
                **{
                    "message_id": label,
                    "aggregate_id": label[0],
                    "aggregate_version": int(label[1:]),
                }
                | defaults
                | fields
            )
        )
        for label in labels.split()
    ]


def request_for(subscriber="ship", *, limit=1000, depends_on=(), event_type="step"):
    return ClaimRequest(subscriber=subscriber, dependencies={event_type: depends_on}, limit=limit)


def claim(store, subscriber="ship", **options):
    return store.claim([request_for(subscriber, **options)])[0].queues


def labels(queues):
    return " ".join(
        delivery.message.message_id for queue in queues for delivery in queue.deliveries
    )


def finish(store, queues):
    for queue in queues:
        store.complete(queue.deliveries)
        queue.finished = len(queue.deliveries)
    assert not store.release(queues)


def drain(store):
    """Handle what the next claims return. Some of them may only reschedule a queue."""
    handled = []
    for _ in range(4):
        queues = claim(store)
        handled += labels(queues).split()
        finish(store, queues)
    return " ".join(handled)
