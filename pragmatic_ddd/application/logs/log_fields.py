"""The ``extra`` of a log record about one event. It never includes the payload.

The keys have a prefix, because ``logging`` raises if a host's record factory has set the same one.
"""

from typing import Any

from pragmatic_ddd._plain_text import escape_controls, shortened
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd.ports.deliveries import ClaimedDelivery
from pragmatic_ddd.ports.message_headers import CORRELATION_ID, is_valid_header
from pragmatic_ddd.ports.outbox_message import OutboxMessage

type Fields = dict[str, object]


def log_fields(
    event_id: str | None,
    event_name: str | None = None,
    *,
    subscriber: str | None = None,
    attempt: int | None = None,
    correlation_id: str | None = None,
) -> Fields:
    """Return all keys, with ``None`` for what is unknown or does not apply.

    Attribute:
        pragmatic_ddd_event_id: The id of the event or job. For a batch, it is the first one.
        pragmatic_ddd_event_name: Its name, such as ``shop.order.paid``.
        pragmatic_ddd_subscriber: The subscriber or saga.
        pragmatic_ddd_attempt: The number of the attempt, from 1. For the outbox, it counts attempts
            to send.
        pragmatic_ddd_correlation_id: The id of the chain of events.

    A value is ``None`` if it does not apply, as a subscriber does not for the outbox, or if it is
    unknown, as for an unreadable message. Other records lack these attributes, so a text format
    that uses one needs ``logging.Formatter(..., defaults={...})``.
    """
    return {
        "pragmatic_ddd_event_id": event_id and escape_controls(shortened(event_id)),
        "pragmatic_ddd_event_name": event_name and escape_controls(shortened(event_name)),
        "pragmatic_ddd_subscriber": subscriber,
        "pragmatic_ddd_attempt": attempt,
        "pragmatic_ddd_correlation_id": correlation_id and escape_controls(correlation_id),
    }


def message_fields(
    message: OutboxMessage, subscriber: str | None = None, attempt: int | None = None
) -> Fields:
    """Return the fields of a message. One without a usable correlation id starts a chain."""
    header = message.headers.get(CORRELATION_ID)
    return log_fields(
        message.message_id,
        message.event_type,
        subscriber=subscriber,
        attempt=attempt,
        # Another service may have sent control characters, which a text format would print.
        correlation_id=header if header and is_valid_header(header) else message.message_id,
    )


def inbound_fields(message: InboundMessage[Any], attempt: int | None = None) -> Fields:
    """Return the fields of a message from a broker, which may be unreadable or not an event."""
    try:
        return message_fields(message.read().message, attempt=attempt)
    except Exception:  # noqa: BLE001  # the record that gets these fields reports the problem
        return log_fields(None, message.event_type or None, attempt=attempt)


def delivery_fields(delivery: ClaimedDelivery, subscriber: str) -> Fields:
    """Return the fields of a delivery's current attempt."""
    return message_fields(delivery.message, subscriber, delivery.attempts + 1)
