"""Sends integration events through an event manager, converting between envelopes and messages.

For example::

    events = KafkaEventManager(...)  # or the event manager of any other broker
    messenger = BrokerBroadcastMessenger(events)

The payload becomes the message body unchanged. The other envelope fields map to the standard event
attributes; see ``events.wire_format``.
"""

import datetime as dt

import attrs

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.event_origin import occurred_at_of, origin_of
from pragmatic_ddd.application.inputs.arguments import check_non_blank, implements
from pragmatic_ddd.application.payloads import binary_body, remove_format
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import (
    BroadcastEnvelopeError,
    BroadcastSendError,
    EventDeserializationError,
    EventPublishError,
    EventRejectedError,
)
from pragmatic_ddd.ports import message_headers
from pragmatic_ddd.ports.broadcast import AggregateMessageEnvelope
from pragmatic_ddd.ports.events import ITopicPublisher, Receipt
from pragmatic_ddd.ports.outbox_message import OutboxMessage

_MINUTE = dt.timedelta(minutes=1)


@attrs.frozen
class BrokerBroadcastMessenger:
    """Sends each envelope as one message; see ``IBroadcastMessenger``.

    Attributes:
        publisher: A broker's event manager. The application starts it and shuts it down.
    """

    publisher: ITopicPublisher = attrs.field(validator=implements(ITopicPublisher))

    def send(self, topic: str, envelope: AggregateMessageEnvelope) -> Receipt:
        """Send a message and wait for the broker's acknowledgement."""
        check_non_blank("topic", topic)
        try:
            return self.publisher.publish_to(topic, message_of(envelope))
        except EventPublishError as error:
            kind = (
                BroadcastEnvelopeError
                if isinstance(error, EventRejectedError)
                else BroadcastSendError
            )
            reason = f"topic {short_repr(topic)}: {error.reason}"
            raise kind(envelope.message_type, envelope.message_id, reason) from error


def message_of(envelope: AggregateMessageEnvelope) -> OutboxMessage:
    """Return the message that an event manager sends for an envelope.

    The envelope's ``occurred_at`` overrides any ``occurred-at`` entry in its headers.
    """
    headers = {**envelope.headers, message_headers.OCCURRED_AT: _rfc_3339(envelope.occurred_at)}
    if binary_body(envelope.payload, headers) is None:  # JSON, even with another message's headers
        remove_format(headers)
    return OutboxMessage(
        message_id=envelope.message_id,
        aggregate_type=envelope.aggregate_type,
        aggregate_id=envelope.aggregate_id,
        aggregate_version=envelope.aggregate_version,
        event_index=envelope.event_index,
        event_type=envelope.message_type,
        event_version=envelope.message_version,
        payload=envelope.payload,
        headers=headers,
    )


def envelope_of(event: DomainEvent) -> AggregateMessageEnvelope:
    """Return the envelope that delivered an event, with its original payload.

    Raises:
        EventDeserializationError: The event did not come from a message, or the message lacks a
            required envelope field, such as the aggregate type.
    """
    message = origin_of(event)
    if message is None:
        raise EventDeserializationError(
            event.event_type, "", "the event did not come from a message"
        )
    occurred_at = occurred_at_of(message)
    try:
        return AggregateMessageEnvelope(
            message_id=message.message_id,
            message_type=message.event_type,
            message_version=message.event_version,
            aggregate_type=message.aggregate_type,
            aggregate_id=message.aggregate_id,
            aggregate_version=message.aggregate_version or None,
            event_index=message.event_index,
            occurred_at=event.occurred_at if occurred_at is None else occurred_at,
            payload=message.payload,
            headers={
                name: value
                for name, value in message.headers.items()
                if name != message_headers.OCCURRED_AT
            },
        )
    except (TypeError, ValueError) as error:
        raise EventDeserializationError(message.event_type, "", str(error)) from error


def _rfc_3339(moment: dt.datetime) -> str:
    """Format a time for CloudEvents, which does not allow seconds in the UTC offset."""
    offset = moment.utcoffset()
    if offset is not None and offset % _MINUTE:
        moment = moment.astimezone(dt.UTC)
    return moment.isoformat()
