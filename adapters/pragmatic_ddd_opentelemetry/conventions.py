"""Span names and attributes, following OpenTelemetry's semantic conventions for messaging."""

from collections.abc import Sequence

from opentelemetry.trace import SpanKind

from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.application.message_context import current_attempt
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import OutboxMessage, message_headers
from pragmatic_ddd_opentelemetry.spans import SpanDescription


def send_span(manager: object, message: OutboxMessage) -> SpanDescription:
    """Describe one attempt to send a message. It is a client span: its context is not sent."""
    return _span("send", _destination(manager, message.event_type), manager, message, {})


def process_span(manager: object, subscriber: str, event: DomainEvent) -> SpanDescription:
    """Describe one call of a subscriber."""
    attributes = {"messaging.destination.subscription.name": subscriber}
    if group := getattr(getattr(manager, "config", None), "consumer_group", None):
        attributes["messaging.consumer.group.name"] = group
    subject = origin_of(event) or event
    topic = current_attempt.get().topic
    # An in-process manager that a broker's subscriber calls inherits that subscriber's context.
    destination = topic if topic and hasattr(manager, "topics") else subject.event_type
    return _span("process", destination, manager, subject, attributes)


def batch_span(manager: object, subscriber: str, events: Sequence[DomainEvent]) -> SpanDescription:
    """Describe one call of an application's subscriber, with the attributes of all its events."""
    source = manager if current_attempt.get().topic else None  # a local job uses no broker
    first, *others = spans = [process_span(source, subscriber, event) for event in events]
    if not others:
        return first
    attributes = {
        name: value
        for name, value in first.attributes.items()
        if all(other.attributes.get(name) == value for other in others)
    }
    attributes["messaging.batch.message_count"] = len(events)
    name = first.name if "messaging.destination.name" in attributes else "process"
    return SpanDescription(name, first.kind, attributes, [span.headers[0] for span in spans])


def _span(
    operation: str,
    destination: str | None,
    manager: object,
    subject: OutboxMessage | DomainEvent,
    extra: dict[str, str],
) -> SpanDescription:
    if isinstance(subject, OutboxMessage):
        message_id, headers = subject.message_id, subject.headers
    else:  # published in process, without the outbox
        message_id, headers = subject.event_id, {}
    attributes = {
        "messaging.system": getattr(manager, "config_prefix", "pragmatic_ddd").partition("-")[0],
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.message.id": message_id,
        "cloudevents.event_type": subject.event_type,
        "cloudevents.event_subject": subject.aggregate_id,
        **extra,
    }
    if conversation := headers.get(message_headers.CORRELATION_ID):
        attributes["messaging.message.conversation_id"] = conversation
    kind = SpanKind.CLIENT if operation == "send" else SpanKind.CONSUMER
    if destination is None:
        return SpanDescription(operation, kind, attributes, [headers])
    attributes["messaging.destination.name"] = destination
    return SpanDescription(f"{operation} {destination}", kind, attributes, [headers])


def _destination(manager: object, event_type: str) -> str | None:
    resolve = getattr(getattr(manager, "topics", None), "resolve", None)
    try:
        return event_type if resolve is None else resolve(event_type)
    except ConfigurationError:  # the send reports it
        return None
