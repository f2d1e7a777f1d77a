"""Conversion between domain events and outbox messages.

An event is serialized once, when it is stored, and those bytes are sent unchanged.
"""

import copy
import datetime as dt
from collections.abc import Callable, Iterable, Mapping

import attrs
from attrs import validators

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd._plain_text import forbidden_character_note, short_repr
from pragmatic_ddd.application.event_origin import with_origin
from pragmatic_ddd.application.inputs.arguments import implements, is_callable, of_type
from pragmatic_ddd.application.inputs.timestamp import parsed_timestamp
from pragmatic_ddd.application.message_context import (
    event_fields,
    handled_correlation_id,
    headers_given_to,
    headers_inherited_by,
)
from pragmatic_ddd.application.payloads import (
    JSON,
    body_of,
    content_type_of,
    is_json,
    stored_output,
)
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.entity import message_key
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.domain.names import checked_name
from pragmatic_ddd.domain.scheduling import ScheduledEvent
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd.ports.message_headers import (
    CORRELATION_ID,
    MAX_HEADER_LENGTH,
    OCCURRED_AT,
    OPERATION_CODE,
    PAYLOAD_ENCODING,
    is_valid_header,
)
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.serialization import IEventSerializer
from pragmatic_ddd.ports.timers import TimerChange

_misuse = MisuseLog(__name__)

LARGEST_PAYLOAD_BYTES = 4 * 1024 * 1024 - 64 * 1024

HeaderSource = Callable[[], Mapping[str, str | None]]


def _no_headers() -> Mapping[str, str]:
    return {}


def headers_from(source: HeaderSource) -> dict[str, str]:
    """Call an application's ``headers`` function, and return the headers that are not ``None``.

    Raises:
        TypeError: The result is not a mapping. The error omits it, because it may be a secret.
    """
    headers = source()
    try:
        return {name: value for name, value in dict(headers).items() if value is not None}
    except (TypeError, ValueError) as error:
        raise TypeError(
            'the headers function must return a mapping, such as {"tenant": "acme"} or {}, got '
            f"{type(headers).__name__}"
        ) from error


@attrs.frozen(kw_only=True)
class EventEncoding:
    """Encodes events as messages and decodes them again. Thread-safe.

    Attributes:
        serializer: The application's event serializer.
        headers: Returns extra headers, such as correlation and causation ids, trace context or
            tenant. Called for each event, in the thread that stores it. The standard header
            names are defined in ``pragmatic_ddd.ports.message_headers``. They take precedence over
            the headers that an event inherits from the message being handled. A header whose value
            is ``None`` is omitted.
        largest_payload_bytes: Larger payloads are rejected when the event is stored. The default,
            4 MiB minus 64 KiB, fits RocketMQ's limit and MySQL's default packet size. Binary
            data counts with the size of its base64 form.

    Raises:
        TypeError: An argument has the wrong type.
    """

    serializer: IEventSerializer = attrs.field(validator=implements(IEventSerializer))
    headers: HeaderSource = attrs.field(default=_no_headers, validator=is_callable())
    largest_payload_bytes: int = attrs.field(
        default=LARGEST_PAYLOAD_BYTES, validator=[of_type(int), validators.ge(1)]
    )
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, eq=False, repr=False)
    _needs_text: bool = attrs.field(default=False, init=False, repr=False)  # see for_cdc

    def encode(self, event: DomainEvent, *, aggregate_type: str) -> OutboxMessage:
        """Encode an event, keeping its sequence position (aggregate version and event index).

        Raises:
            EventSerializationError: A value cannot be serialized, the payload is too large, a
                header is too long or not printable, or the occurred-at header is not a
                timestamp. The error names the event and the field. It names the serializer if
                that wrote binary data without declaring a ``content_type``.
        """
        output = self._output_of(event)
        headers = self._headers_of(event)
        payload = stored_output(output, headers, event, self.serializer)
        if self._needs_text and PAYLOAD_ENCODING in headers:
            reason = (
                f"{type(self.serializer).__name__} wrote binary data (empty, not UTF-8, or with "
                "NUL), which change data capture cannot send: write text, or set outbox.mode "
                "to relay"
            )
            raise EventSerializationError(event.event_type, "", reason)
        if len(payload) > self.largest_payload_bytes:
            raise self._too_large(event, f"{len(payload)} bytes as base64")
        return OutboxMessage(
            message_id=event.event_id,
            aggregate_type=checked_name(aggregate_type, "aggregate type"),
            aggregate_id=event.aggregate_id,
            aggregate_version=event.aggregate_version or None,
            event_index=event.event_index,
            event_type=event.event_type,
            event_version=event.event_version,
            payload=payload,
            headers=headers,
        )

    def encode_all(
        self, aggregate: AggregateRoot, events: Iterable[DomainEvent], *, version: int
    ) -> list[OutboxMessage]:
        """Encode the events of one change to an aggregate, assigning their sequence positions.

        Args:
            aggregate: The aggregate that was just written in the current transaction.
            events: The events it raised, in order.
            version: Its version after this change, or 0 if it is not versioned.

        Raises:
            EventSerializationError: As for ``encode``.
        """
        messages = [
            self.encode(event.placed_at(version, index), aggregate_type=aggregate.aggregate_name)
            for index, event in enumerate(events)
        ]
        return [_with_full_key(message, aggregate) for message in messages]

    def encode_occurrence(
        self, event: DomainEvent, at: dt.datetime, *, aggregate_type: str, event_id: str = ""
    ) -> OutboxMessage:
        """Encode a copy with a new id and time, so that a repeated event is not a duplicate.

        The id is random, unless ``event_id`` is given.
        """
        copied = event.placed_at(0, 0)
        copied.__dict__.update(event_id=event_id or uuid7_text(), occurred_at=at)
        return self.encode(copied, aggregate_type=aggregate_type)

    def encode_scheduled(self, scheduled: ScheduledEvent, owner: tuple[str, str]) -> TimerChange:
        """Encode a scheduled event of the aggregate with this type and id."""
        at, delay = scheduled.occurs_at, scheduled.after or dt.timedelta()
        message = self.encode_occurrence(scheduled.event, at, aggregate_type=owner[0])
        return TimerChange(
            owner=owner,
            name=scheduled.name,
            message=attrs.evolve(message, aggregate_id=owner[1]),
            due=scheduled.at or delay,
        )

    def decode(self, message: OutboxMessage) -> DomainEvent:
        """Decode the event in a message.

        Raises:
            UnknownEventTypeError: This process does not know the event's name or version (yet).
            EventDeserializationError: The payload is invalid; retrying will not help.
        """
        event = self.serializer.deserialize(
            body_of(message), event_type=message.event_type, event_version=message.event_version
        )
        return with_origin(event, message)

    def _output_of(self, event: DomainEvent) -> bytes:
        limit = self.largest_payload_bytes
        # Optional for a serializer: detects an oversized event without building its payload.
        exceeds_size = getattr(type(self.serializer), "exceeds_size", None)
        if exceeds_size is not None and exceeds_size(self.serializer, event, limit):
            raise self._too_large(event, f"more than {limit} bytes of JSON")
        output = self.serializer.serialize(event)
        if len(output) > limit:
            unit = "bytes of JSON" if is_json(content_type_of(self.serializer) or JSON) else "bytes"
            raise self._too_large(event, f"{len(output)} {unit}")
        return output

    def _too_large(self, event: DomainEvent, size: str) -> EventSerializationError:
        reason = f"{size}, at most {self.largest_payload_bytes} are allowed: {self._size_advice()}"
        return EventSerializationError(event.event_type, "", reason)

    def _size_advice(self) -> str:
        return "make the event smaller or increase largest_payload_bytes"

    def _headers_of(self, event: DomainEvent) -> dict[str, str]:
        inherited = headers_inherited_by(event)
        given = headers_given_to(event)
        headers = inherited | headers_from(self.headers) | given
        if CORRELATION_ID not in given and _breaks_chain(headers, inherited):
            self._warn_of_broken_chain(event)
        if event.operation_code is not None:
            headers[OPERATION_CODE] = event.operation_code
        for name, value in headers.items():
            for text in (name, value):
                if not is_valid_header(text):
                    raise EventSerializationError(
                        event.event_type,
                        f"headers[{short_repr(name)}]",
                        f"expected printable text of at most {MAX_HEADER_LENGTH} characters, "
                        f"got {_header_problem(text)}",
                    )
        if OCCURRED_AT in headers:
            _check_occurred_at(event, headers[OCCURRED_AT])
        return headers

    def _warn_of_broken_chain(self, event: DomainEvent) -> None:
        self._misuse.once("correlation-id-replaced", "any").warn(
            "event %s (%s): the headers function replaced the correlation id of the handled "
            "message, which breaks the chain of events. Outside a request, omit the key %r. To "
            "start a new chain on purpose, pass headers= to enqueue or record_event",
            event.event_id,
            event.event_type,
            CORRELATION_ID,
            extra=event_fields(event),
        )


def _breaks_chain(headers: Mapping[str, str], inherited: Mapping[str, str]) -> bool:
    correlation_id = headers.get(CORRELATION_ID)
    if correlation_id == inherited.get(CORRELATION_ID):
        return False
    # A message without the header, such as a cron tick, has no chain to break.
    handled_id = handled_correlation_id()
    return bool(handled_id) and correlation_id != handled_id


def for_cdc(encoding: EventEncoding) -> EventEncoding:
    """Return a copy that rejects binary payloads, which a connector would send as base64.

    The store cannot check this, because it also inserts timers and resent rows that were stored
    before the mode was changed.
    """
    restricted = copy.copy(encoding)
    object.__setattr__(restricted, "_needs_text", True)
    return restricted


def _with_full_key(message: OutboxMessage, aggregate: AggregateRoot) -> OutboxMessage:
    key = message_key(aggregate, message.aggregate_id)
    return message if key == message.aggregate_id else attrs.evolve(message, aggregate_id=key)


def _header_problem(text: object) -> str:
    """Describe an invalid header without quoting it: it may hold a token."""
    if not isinstance(text, str):
        return type(text).__name__
    return f"{len(text)} characters{forbidden_character_note(text)}"


def _check_occurred_at(event: DomainEvent, text: str) -> None:
    try:
        parsed_timestamp(text)
    except ValueError as error:
        raise EventSerializationError(
            event.event_type, f"headers[{OCCURRED_AT!r}]", str(error)
        ) from error
