"""Access to the message that delivered an event, for handlers that need its headers.

For example::

    message = origin_of(event)                  # None if the event did not come from a message
    trace = message.headers.get("traceparent")

The message is not a field of the event, so it affects neither equality nor serialization.

The message's id always becomes ``event_id``. Its other attributes override the body of an
``IntegrationEvent``, and fill in what the body of any other event leaves out.
"""

import datetime as dt

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.inputs.json_members import members_of
from pragmatic_ddd.application.inputs.timestamp import parsed_timestamp
from pragmatic_ddd.application.integration_event import IntegrationEvent
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.failures import describe_failure, rejected_field
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports import message_headers
from pragmatic_ddd.ports.outbox_message import OutboxMessage

__all__ = ["origin_of"]


_misuse = MisuseLog(__name__)

_ORIGIN_KEY = "message of origin"  # the spaces prevent a collision with a field name


def with_origin[EventT: DomainEvent](event: EventT, message: OutboxMessage) -> EventT:
    """Return a copy of the event with its message attached. Call this after decoding a message.

    Raises:
        EventDeserializationError: An attribute of the message is invalid for the event.
    """
    copy = object.__new__(type(event))
    copy.__dict__.update(event.__dict__)
    if isinstance(event, IntegrationEvent):
        _override_metadata(copy, message)
    else:
        _fill_missing_metadata(copy, message)
    copy.__dict__[_ORIGIN_KEY] = message
    return copy


def origin_of(event: DomainEvent) -> OutboxMessage | None:
    """Return the message that delivered an event, or ``None`` if it was published without one.

    A copy made with ``attrs.evolve`` does not keep the message.
    """
    message = event.__dict__.get(_ORIGIN_KEY)
    return message if isinstance(message, OutboxMessage) else None


def occurred_at_of(message: OutboxMessage) -> dt.datetime | None:
    """Return the time in the ``occurred-at`` header, or ``None`` if the header is absent.

    Raises:
        EventDeserializationError: The header is not an RFC 3339 timestamp.
    """
    text = message.headers.get(message_headers.OCCURRED_AT)
    if text is None:
        return None
    try:
        return parsed_timestamp(text)
    except ValueError as error:
        raise EventDeserializationError(
            message.event_type, f"headers[{message_headers.OCCURRED_AT!r}]", str(error)
        ) from error


def _override_metadata(event: DomainEvent, message: OutboxMessage) -> None:
    event.__dict__.update(
        aggregate_id=message.aggregate_id,
        event_id=message.message_id,
        operation_code=message.headers.get(message_headers.OPERATION_CODE),
        aggregate_version=message.aggregate_version or 0,
        event_index=message.event_index,
    )
    occurred_at = occurred_at_of(message)
    if occurred_at is not None:
        event.__dict__["occurred_at"] = occurred_at
    _validate(event)


def _validate(event: DomainEvent) -> None:
    try:
        attrs.validate(event)  # type: ignore[arg-type]  # FrozenModel made it an attrs class
    except (TypeError, ValueError) as error:
        field = rejected_field(error)
        reason = f"{type(event).__name__} rejected the values with {describe_failure(error)}"
    else:
        return
    raise EventDeserializationError(event.event_type, field, reason)


def _fill_missing_metadata(event: DomainEvent, message: OutboxMessage) -> None:
    fields = event.__dict__
    if event.event_id != message.message_id:
        fields["event_id"] = message.message_id
        _validate(event)
    if not event.aggregate_version:
        fields["aggregate_version"] = message.aggregate_version or 0
    if not event.event_index:
        fields["event_index"] = message.event_index
    if event.operation_code is None:
        fields["operation_code"] = message.headers.get(message_headers.OPERATION_CODE)
    if message_headers.OCCURRED_AT in message.headers and not _has_time(message.payload):
        try:
            fields["occurred_at"] = occurred_at_of(message)
        except EventDeserializationError as error:
            _misuse.always("invalid-event-metadata").warn(
                "event %s has an invalid time, so occurred_at is the time of reading: %s",
                message.message_id,
                error.reason,
                extra=message_fields(message),
            )


def _has_time(payload: bytes) -> bool:
    try:
        return b'"occurred_at"' in payload and "occurred_at" in members_of(payload)
    except ValueError:  # the serializer could read it, so keep its result
        return True
