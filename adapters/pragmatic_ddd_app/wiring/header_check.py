"""Rejects, before the commit, an event whose headers the broker can never carry."""

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

import attrs

from pragmatic_ddd.application.events.broker import broker_manager_of
from pragmatic_ddd.application.events.wire_format import attributes_and_body
from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.consumer import EVERYBODY
from pragmatic_ddd.ports.message_headers import AGGREGATE_EPOCH, PREVIOUS_PLACE, STORED_FOR
from pragmatic_ddd_app.wiring import cdc
from pragmatic_ddd_app.wiring.brokers import adapter_of
from pragmatic_ddd_app.wiring.messaging import Messaging

if TYPE_CHECKING:
    from pragmatic_ddd.application.events import BrokerEventManager

_ANY_TOPIC: Final = "topic"
_RABBITMQ_FRAME_BYTES: Final = 128 * 1024  # the server's default, which it advises not to change
_KAFKA_BATCH_OVERHEAD_BYTES: Final = 128
_KAFKA_HEADER_OVERHEAD_BYTES: Final = 6  # the lengths of its name and value
# A character takes up to 12 bytes once it is percent-encoded, and each header adds punctuation.
_MAX_BYTES_PER_CHARACTER: Final = 32
# The longest values of the headers that the store adds to an encoded event.
_ADDED_BY_STORE: Final = {PREVIOUS_PLACE: f"{2**63}.{2**31}", AGGREGATE_EPOCH: f"{2**63}"}


class _Limit(NamedTuple):
    """About how many bytes of headers always fit, and the function that names an exact problem."""

    approximate_bytes: int
    problem_of: "Callable[[OutboxMessage, BrokerEventManager], str | None]"


@attrs.frozen
class HeaderCheck:
    """Raises ``EventSerializationError`` for a message with too many bytes of headers.

    Attributes:
        is_command: Returns whether a job goes to the broker.
    """

    _messaging: Messaging
    _manager: "BrokerEventManager"
    _limit: _Limit
    is_command: Callable[[type[DomainEvent]], bool]

    def __call__(self, message: OutboxMessage) -> None:
        characters = len(message.message_id) + len(message.aggregate_id)
        for name, value in message.headers.items():
            characters += len(name) + len(value)
        if characters * _MAX_BYTES_PER_CHARACTER <= self._limit.approximate_bytes:
            return  # the usual event need not be converted twice
        problem = self._limit.problem_of(self._as_sent(message), self._manager)
        if problem is not None and self._sends_headers(message):
            reason = f"the broker cannot carry them ({problem}): move large values into the event"
            raise EventSerializationError(message.event_type, "headers", reason)

    def _as_sent(self, message: OutboxMessage) -> OutboxMessage:
        service = self._messaging.service
        mark = f"{service.name} {self._messaging.group or service.group}"
        headers = {**_ADDED_BY_STORE, STORED_FOR: mark, **message.headers}
        return attrs.evolve(message, headers=headers)

    def _sends_headers(self, message: OutboxMessage) -> bool:
        """Return ``False`` for a local job, and for a format that sends only a body."""
        messaging = self._messaging
        event = next(event for event in messaging.events if event.event_type == message.event_type)
        if issubclass(event, Job) and not self.is_command(event):
            return False
        if not messaging.formats:
            return True
        format_ = messaging.formats.get("".join(messaging.topics([(message.event_type, None)])))
        return format_ is None or format_.encode(message, EVERYBODY, messaging.serializer) is None


def header_check_for(
    messaging: Messaging, is_command: Callable[[type[DomainEvent]], bool]
) -> HeaderCheck | None:
    """Return the check for the application's broker, or ``None`` if that has no known limit."""
    manager = broker_manager_of(messaging.inspected)
    if manager is None:
        return None
    limit = _limit_of(manager)
    return None if limit is None else HeaderCheck(messaging, manager, limit, is_command)


def _limit_of(manager: "BrokerEventManager") -> _Limit | None:
    if (adapter := adapter_of(manager)) is not None:
        limit_bytes = adapter.config.largest_header_bytes
        if limit_bytes is None:
            return None
        return _Limit(limit_bytes, functools.partial(_adapter_problem, limit_bytes))
    # By package, because only the broker's own client is installed.
    limits = {
        "pragmatic_ddd_kafka": _Limit(47 * 1024, _kafka_problem),
        "pragmatic_ddd_rabbitmq": _Limit(_RABBITMQ_FRAME_BYTES, _rabbitmq_problem),
        "pragmatic_ddd_rocketmq": _Limit(31 * 1024, _rocketmq_problem),
        "pragmatic_ddd_rocketmq_grpc": _Limit(16 * 1024, _rocketmq_grpc_problem),
    }
    packages = (base.__module__.partition(".")[0] for base in type(manager).__mro__)
    return next((limits[package] for package in packages if package in limits), None)


def _adapter_problem(
    limit_bytes: int, message: OutboxMessage, manager: "BrokerEventManager"
) -> str | None:
    from pragmatic_ddd.application.consumer.wire_message import header_bytes, headers_of

    attributes, _ = attributes_and_body(message, source=manager.source)
    size_bytes = header_bytes(headers_of(attributes))
    if size_bytes <= limit_bytes:
        return None
    return f"{size_bytes} bytes, but the adapter's largest_header_bytes is {limit_bytes}"


def _kafka_problem(message: OutboxMessage, manager: "BrokerEventManager") -> str | None:
    from pragmatic_ddd_kafka.messages import outgoing

    record = outgoing(message, _ANY_TOPIC, source=manager.source)
    size_bytes = _KAFKA_BATCH_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers:
        size_bytes += len(name) + len(value or b"") + _KAFKA_HEADER_OVERHEAD_BYTES
    limit_bytes = cdc.largest_record_bytes(manager)
    if size_bytes <= limit_bytes:
        return None
    return f"{size_bytes} bytes with the body, but kafka.largest-body-bytes allows {limit_bytes}"


def _rabbitmq_problem(message: OutboxMessage, manager: "BrokerEventManager") -> str | None:
    from pragmatic_ddd_rabbitmq.errors import RejectedMessageError
    from pragmatic_ddd_rabbitmq.messages import outgoing, publish_content

    sent = outgoing(message, _ANY_TOPIC, source=manager.source)
    try:
        publish_content(sent, frame_max_bytes=_RABBITMQ_FRAME_BYTES)
    except RejectedMessageError as error:
        return str(error)
    return None


def _rocketmq_problem(message: OutboxMessage, manager: "BrokerEventManager") -> str | None:
    from pragmatic_ddd_rocketmq.messages import outgoing
    from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

    try:
        outgoing(message, _ANY_TOPIC, source=manager.source)
    except RejectedMessageError as error:
        return str(error)
    return None


def _rocketmq_grpc_problem(message: OutboxMessage, manager: "BrokerEventManager") -> str | None:
    from pragmatic_ddd_rocketmq_grpc.messages import outgoing
    from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

    try:
        outgoing(message, _ANY_TOPIC, source=manager.source)
    except RejectedMessageError as error:
        return str(error)
    return None
