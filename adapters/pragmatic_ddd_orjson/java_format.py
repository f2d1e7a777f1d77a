"""The formats in which the Java framework sends events and broadcasts."""

import datetime as dt
import zoneinfo
from collections.abc import Mapping, Sequence
from typing import ClassVar, Final

import attrs
import orjson

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.event_origin import with_origin
from pragmatic_ddd.application.events.formats import (
    Decoded,
    TopicFormat,
    Unrecognized,
    valid_id,
)
from pragmatic_ddd.application.events.null_ids import is_null_id
from pragmatic_ddd.application.inputs.arguments import check_non_blank, check_type, safe_repr
from pragmatic_ddd.application.payloads import body_of
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import (
    ConfigurationError,
    EventDeserializationError,
    EventSerializationError,
)
from pragmatic_ddd.ports.consumer import Addressee
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.serialization import IEventSerializer, IEventTypeCatalogue
from pragmatic_ddd_orjson.converter import ValueCodecs, reportable
from pragmatic_ddd_orjson.hooks import ConversionError
from pragmatic_ddd_orjson.java_values import JavaValues, Json, parse_fastjson
from pragmatic_ddd_orjson.members import Member
from pragmatic_ddd_orjson.serializer import OrjsonEventSerializer

_misuse = MisuseLog(__name__)

_EVENT_METADATA: Final = {
    "event_id": "eventId",
    "aggregate_id": "entityId",
    "occurred_at": "occurredOn",
    "operation_code": "operationCode",
    "aggregate_version": "version",
}
_BROADCAST_METADATA: Final = _EVENT_METADATA | {
    "event_id": "sourceEventId",
    "aggregate_id": "aggregateId",
    "operation_code": "causeOperation",
}
_DEFAULT_ROCKETMQ_GROUP: Final = "PRAGMATIC_DDD_RMQ_CONSUMER"
_DEFAULT_KAFKA_GROUP: Final = "pragmatic_ddd_consumer"
_COPIES_BEFORE_WARNING: Final = 20
_DEFAULT_CODECS: Final = ValueCodecs()

_Classes = Mapping[str, type[DomainEvent]]


class _JavaEvents(TopicFormat):
    """Converts events to and from the two parts of a Java message: metadata and data."""

    needs_rocketmq: ClassVar[bool] = True
    _metadata: ClassVar[Mapping[str, str]]

    def __init__(
        self, events: _Classes, timezone: str | dt.tzinfo | None, names: Mapping[str, str] | None
    ) -> None:
        check_type("events", events, Mapping)
        unchecked: Mapping[str, object] = events
        for name, cls in unchecked.items():
            check_non_blank("a key of events", name)
            if not isinstance(cls, type) or not issubclass(cls, DomainEvent):
                raise TypeError(f"events[{name!r}] must be an event class, got {safe_repr(cls)}")
        self._events, self._timezone, self._names = dict(events), _zone(timezone), dict(names or {})
        self.java_names = {cls: name for name, cls in reversed(self._events.items())}
        self._field_misuse = MisuseLog(JavaValues.__module__)

    def check(self, serializer: IEventSerializer) -> None:
        problems = [
            f"{type(self).__name__}, {cls.__qualname__}: {problem}"
            for cls in self._events.values()
            for problem in self._problems(cls, serializer)
        ]
        problems = problems or [
            f"{type(self).__name__}: names has the key {name!r}, which is not a Python field"
            for name in self._values(serializer).unused_names(self._events.values())
        ]
        if problems:
            raise ConfigurationError(problems)

    def _broker_problem(self, broker: str, group: str | None) -> str | None:
        if problem := self._transport_problem(broker):
            return problem
        if group == (_DEFAULT_KAFKA_GROUP if broker == "kafka" else _DEFAULT_ROCKETMQ_GROUP):
            return f"use another group than Java's {group}, or each gets only some messages"
        return None

    def _transport_problem(self, broker: str) -> str | None:
        return super()._broker_problem(broker, None)

    def _problems(self, cls: type[DomainEvent], serializer: IEventSerializer) -> list[str]:
        if isinstance(serializer, IEventTypeCatalogue) and not serializer.knows(cls.event_type):
            return ["add it to Application.service(events=[...])"]
        values = self._values(serializer)
        try:
            values.codecs.hooks(cls)
        except ConversionError as error:
            return [f"field {error.path[1:]}: {error.reason}"]
        return list(values.problems(cls))

    def _values(self, serializer: IEventSerializer) -> JavaValues:
        codecs = _DEFAULT_CODECS
        if isinstance(serializer, OrjsonEventSerializer):
            codecs = serializer.registry.codecs
        return JavaValues(codecs, self._timezone, self._names, self._field_misuse)

    def _check_event_id(self, cls: type[DomainEvent], metadata: Json) -> None:
        name = self._metadata["event_id"]
        if is_null_id(metadata.get(name)):
            problem = f"expected a unique id, got {short_repr(metadata[name])}"
            raise EventDeserializationError(cls.event_type, name, problem)

    def _read(
        self, cls: type[DomainEvent], metadata: Json, data: Json, serializer: IEventSerializer
    ) -> DomainEvent:
        for field in ("event_id", "aggregate_id"):  # their defaults would hide the omission
            if metadata.get(name := self._metadata[field]) is None:
                raise EventDeserializationError(cls.event_type, name, "is missing")
        values = self._values(serializer)
        standard, own = _split(values.members(cls))
        try:
            raw = attrs.evolve(values, names=self._metadata).read_members(metadata, standard)
            reserved = self._metadata.values() if data is metadata else ()
            raw |= values.read_members(data, own, reserved)
            event: DomainEvent = values.codecs.hooks(cls).read(raw, cls)
        except (ConversionError, RecursionError) as error:
            failure = reportable(error)
        else:
            return event
        raise EventDeserializationError(cls.event_type, failure.path[1:], failure.reason)

    def _write(self, event: DomainEvent, serializer: IEventSerializer) -> str:
        values, cls = self._values(serializer), type(event)
        standard, own = _split(values.members(cls))
        try:
            raw: Json = values.codecs.codec(cls).to_json(event)
            data = attrs.evolve(values, names=self._metadata).write_members(raw, standard)
            return orjson.dumps(data | values.write_members(raw, own)).decode()
        except (ConversionError, RecursionError) as error:
            failure = reportable(error)
        raise EventSerializationError(cls.event_type, failure.path[1:], failure.reason)


class JavaFormat(_JavaEvents):
    """The format of a topic that the Java framework's event manager reads or writes.

    It can be received on RocketMQ and Kafka, and sent on RocketMQ.

    The body, as fastjson2 2.0.53 writes it, has ``name`` (the subscriber), ``realEventName``,
    ``eventData`` (JSON as a string), ``onlyThis`` and ``deliveryPolicy``. The event's metadata is
    in ``eventId``, ``entityId``, ``occurredOn``, ``operationCode`` and ``version``. A message with
    a null ``eventId`` becomes a dead letter.

    Other field names are in camel case at every depth, but dict keys are not changed. A missing
    field is read from a member that differs only in letter case, underscores or hyphens. For a
    field in ``names``, only the letter case may differ. Values are mapped as follows:

    - ``int`` and ``Decimal`` are ``long`` and ``BigDecimal``. They are exact, except that a
      fraction in an untyped field becomes a float.
    - ``datetime`` reads ``Instant``, ``OffsetDateTime`` and ``ZonedDateTime``, and with
      ``timezone`` also ``LocalDateTime`` and ``Date``. It is sent in UTC. Nanoseconds are lost.
    - ``date``, ``time`` and ``timedelta`` are ``LocalDate``, ``LocalTime`` and ``Duration``.
    - ``bytes`` is an array of signed numbers, and an ``Enum`` is its member's name.

    The format cannot carry the aggregate type, the event index, or unions other than ``X | None``.

    Copies for Java are sent without a delay or a condition, and a failed send repeats all copies of
    the event. An event that is routed to the topic but missing from ``send_to`` is rejected before
    the commit.

    Args:
        events: The event class for each Java class name, without its package.
        send_to: For each event class that this service publishes to the topic, the names of its
            Java subscribers that have no predecessor.
        receive_as: For an event class, the names of subscribers that have moved here from Java.
            Each handles only the copy with its name. For other classes, every subscriber accepts
            every copy, and deduplicates by the event id.
        timezone: The JVM's zone, for ``LocalDateTime`` and ``java.util.Date`` fields.
        names: The Java name of each field whose name is not simply in camel case.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: An argument is invalid.
    """

    _metadata = _EVENT_METADATA

    def __init__(
        self,
        events: Mapping[str, type[DomainEvent]],
        *,
        send_to: Mapping[type[DomainEvent], str | Sequence[str]] | None = None,
        receive_as: Mapping[type[DomainEvent], str | Sequence[str]] | None = None,
        timezone: str | dt.tzinfo | None = None,
        names: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(events, timezone, names)
        for name in self._events:
            if "." in name:
                raise ValueError(f"expected a Java class name without its package, got {name!r}")
        self.send_to = self._subscribers("send_to", send_to or {})
        self.receive_as = self._subscribers("receive_as", receive_as or {})
        # The number of copies before a subscriber's first one.
        self._missed = {(cls, to): 0 for cls, names in self.receive_as.items() for to in names}

    def decode(
        self, message: ForeignMessage, serializer: IEventSerializer
    ) -> Decoded | Unrecognized | None:
        body = _object(message.body.decode("utf-8-sig"), "the body")
        if not isinstance(name := body.get("realEventName"), str):
            raise ValueError(  # noqa: TRY004  # invalid data
                "expected a realEventName; a topic of broadcasts needs JavaBroadcastFormat"
            )
        if name not in self._events:
            return Unrecognized(f"the JavaFormat of {message.topic} does not list {name!r:.200}")
        cls, subscriber = self._events[name], None
        if cls in self.receive_as:
            self._count_missed(cls, subscriber := body.get("name"))
            if subscriber not in self.receive_as[cls]:
                return None
        data = _object(body.get("eventData"), "eventData")
        self._check_event_id(cls, data)
        only_this = subscriber is not None and body.get("onlyThis") is True
        return Decoded(self._read(cls, data, data, serializer), subscriber, only_this)

    def encode(
        self, message: OutboxMessage, addressee: Addressee, serializer: IEventSerializer
    ) -> Sequence[bytes]:
        event = serializer.deserialize(
            body_of(message), event_type=message.event_type, event_version=message.event_version
        )
        cls = type(event)
        subscribers = [addressee.subscriber] if addressee.subscriber else self.send_to.get(cls)
        if not subscribers or cls not in self.java_names:
            raise EventSerializationError(
                cls.event_type,
                "",
                f"its topic has a JavaFormat: list {cls.__qualname__} in its events and send_to, "
                f"or set event.topic.{cls.event_type} to another topic",
            )
        body = {
            "deliveryPolicy": "IMMEDIATE",
            "eventData": self._write(with_origin(event, message), serializer),
            "onlyThis": addressee.only_this,
            "realEventName": self.java_names[cls],
        }
        return [orjson.dumps({"name": name, **body}) for name in subscribers]

    def _transport_problem(self, broker: str) -> str | None:
        if broker.startswith("rocketmq"):
            return None
        if broker != "kafka":
            return f"JavaFormat needs RocketMQ or Kafka, got {broker}"
        if self.send_to:
            return "send_to needs RocketMQ: on Kafka, a JavaFormat can only be received"
        return None

    def _problems(self, cls: type[DomainEvent], serializer: IEventSerializer) -> list[str]:
        values = self._values(serializer)
        return super()._problems(cls, serializer) or [
            f"field {member.name} has the Java name of a standard member: remove or rename it"
            for member in _split(values.members(cls))[1]
            if values.name_of(member.name) in self._metadata.values()
        ]

    def _subscribers(
        self, argument: str, given: Mapping[type[DomainEvent], str | Sequence[str]]
    ) -> dict[type[DomainEvent], list[str]]:
        check_type(argument, given, Mapping)
        found = {}
        for cls, names in given.items():
            if cls not in self.java_names:
                problem = "expected a class that has a Java name in this JavaFormat"
                raise ValueError(f"{argument}: {problem}, got {safe_repr(cls)}")
            found[cls] = [names] if isinstance(names, str) else list(dict.fromkeys(names))
            if not found[cls]:
                raise ValueError(f"{argument}[{cls.__qualname__}] needs at least one subscriber")
            for name in found[cls]:
                check_non_blank(f"a subscriber in {argument}[{cls.__qualname__}]", name)
        return found

    def _count_missed(self, cls: type[DomainEvent], addressed: object) -> None:
        for name in self.receive_as[cls]:
            count = 1 + (_COPIES_BEFORE_WARNING if name == addressed else self._missed[cls, name])
            self._missed[cls, name] = count
            if count == _COPIES_BEFORE_WARNING:
                _misuse.always("java-subscriber-name").warn(
                    "the first %d copies of %s were for other subscribers, such as %.200r: check "
                    "that its publisher sends one for %r, which receive_as names",
                    *(count, self.java_names[cls], addressed, name),
                )


class JavaBroadcastFormat(_JavaEvents):
    """The format of a topic to which the Java framework broadcasts. It is only read.

    The event's fields are in ``payload``, and its id is ``<topic>:<sourceEventId>``. Its other
    metadata is in ``aggregateId``, ``occurredOn``, ``causeOperation`` and ``version``.

    Args:
        events: The event class of every payload, or the class for each ``causeOperation``, where
            ``"*"`` stands for all others.
        timezone: As for ``JavaFormat``.
        names: As for ``JavaFormat``.
    """

    _metadata = _BROADCAST_METADATA

    def __init__(
        self,
        events: type[DomainEvent] | Mapping[str, type[DomainEvent]],
        *,
        timezone: str | dt.tzinfo | None = None,
        names: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__({"*": events} if isinstance(events, type) else events, timezone, names)

    def decode(
        self, message: ForeignMessage, serializer: IEventSerializer
    ) -> Decoded | Unrecognized:
        body = _object(message.body.decode("utf-8-sig"), "the body")
        if not (source := body.get("sourceEventId")):
            raise ValueError("expected a sourceEventId; a topic of events needs JavaFormat")
        operation = str(body.get("causeOperation"))
        if (cls := self._events.get(operation) or self._events.get("*")) is None:
            return Unrecognized(
                f"the JavaBroadcastFormat of {message.topic} does not list {operation!r:.200}"
            )
        self._check_event_id(cls, body)
        # A subscriber may also receive the source event, or its broadcast on another topic.
        body["sourceEventId"] = valid_id(f"{message.topic}:{source}")
        payload = _object(body.get("payload", {}), "payload")
        return Decoded(self._read(cls, body, payload, serializer))

    def encode(
        self, message: OutboxMessage, addressee: Addressee, serializer: IEventSerializer
    ) -> Sequence[bytes]:
        problem = "its topic has a JavaBroadcastFormat, which is only read: use another topic"
        raise EventSerializationError(message.event_type, "", problem)


def _object(value: object, what: str) -> dict[str, Json]:
    parsed = parse_fastjson(value) if isinstance(value, str) else value
    if type(parsed) is not dict:
        raise ValueError(f"expected a JSON object in {what}, got {type(parsed).__name__}")
    return parsed


def _split(members: Sequence[Member]) -> tuple[list[Member], list[Member]]:
    """Return the standard fields that Java has too, and the event's own fields."""
    own = [member for member in members if member.name not in (*_EVENT_METADATA, "event_index")]
    return [member for member in members if member.name in _EVENT_METADATA], own


def _zone(timezone: str | dt.tzinfo | None) -> dt.tzinfo | None:
    if timezone is None or isinstance(timezone, dt.tzinfo):
        return timezone
    check_type("timezone", timezone, str)
    try:
        return zoneinfo.ZoneInfo(timezone)
    except KeyError, OSError, ValueError:
        raise ValueError(f"expected a timezone such as Asia/Shanghai, got {timezone!r}") from None
