"""Port for broadcasting messages to external systems.

Domain events are internal and free to change. A broadcast message is a public contract, with its
own name, version and payload, and an agreed topic.
"""

import datetime as dt
import json
from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, Protocol

import attrs
from attrs import validators

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.names import is_name
from pragmatic_ddd.ports.events import Receipt


def _aware(_: object, attribute: "attrs.Attribute[dt.datetime]", value: object) -> None:
    if not isinstance(value, dt.datetime) or value.utcoffset() is None:
        raise ValueError(
            f"{attribute.name} must be a datetime with a time zone, got {short_repr(value)}"
        )


def _non_empty(_: object, attribute: "attrs.Attribute[str]", value: object) -> None:
    if not isinstance(value, str) or not value:
        raise ValueError(f"{attribute.name} must be a non-empty string, got {short_repr(value)}")


def _json(_: object, attribute: "attrs.Attribute[bytes]", value: object) -> None:
    if not isinstance(value, bytes):
        raise TypeError(f"{attribute.name} must be UTF-8 JSON bytes, got {type(value).__name__}")
    try:
        json.loads(value.decode(), parse_constant=_reject_constant)
    except ValueError as error:
        raise ValueError(f"{attribute.name} must be UTF-8 JSON bytes: {error}") from error


def _reject_constant(text: str) -> None:
    raise ValueError(f"{text} is not valid JSON")


def _copy_headers(headers: Mapping[str, str]) -> Mapping[str, str]:
    if not isinstance(headers, Mapping):
        raise TypeError(f"headers must be a mapping of strings, got {type(headers).__name__}")
    for name, value in headers.items():
        if not all(isinstance(text, str) for text in (name, value)):
            raise TypeError(
                f"headers must map strings to strings, got {short_repr(name)}: "
                f"{type(value).__name__}"
            )
    return dict(headers)


def _non_negative(_: object, attribute: "attrs.Attribute[int]", value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < 0:
        raise ValueError(
            f"{attribute.name} must be a non-negative integer, got {short_repr(value)}"
        )


def _positive(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ValueError(f"{attribute.name} must be a positive integer, got {short_repr(value)}")


@attrs.frozen(kw_only=True)
class AggregateMessageEnvelope:
    """A message about an aggregate, with the metadata that a receiver needs to process it.

    Java's ``schemaVersion``, ``sourceEventId`` and ``causeOperation`` correspond to
    ``message_version``, ``message_id`` and the header ``operation-code``. Put Java's sender code in
    ``headers``.

    Attributes:
        message_id: Stays the same on redelivery. Receivers deduplicate by it.
        message_type: Stable name of the message, such as ``shop.order-paid``.
        message_version: Version of the payload's schema, from 1.
        aggregate_type: Stable name of the aggregate's class.
        aggregate_id: The aggregate's id, as a string. Messages are ordered per aggregate.
        aggregate_version: The aggregate's version, or ``None`` if it is unversioned. A receiver
            that has seen a later version may discard the message.
        event_index: Zero-based position among the events of that version.
        occurred_at: Timezone-aware time of the event.
        payload: UTF-8 JSON in the agreed schema, sent unchanged.
        headers: String headers, such as the operation, correlation id and trace context. The
            mapping is copied.
    """

    message_id: str = attrs.field(validator=_non_empty)
    message_type: str = attrs.field(validator=is_name)
    message_version: int = attrs.field(default=1, validator=_positive)
    aggregate_type: str = attrs.field(validator=is_name)
    aggregate_id: str = attrs.field(validator=_non_empty)
    aggregate_version: int | None = attrs.field(
        default=None, validator=validators.optional(_positive)
    )
    event_index: int = attrs.field(default=0, validator=_non_negative)
    occurred_at: dt.datetime = attrs.field(validator=_aware)
    payload: bytes = attrs.field(validator=_json, repr=False)
    headers: Mapping[str, str] = attrs.field(factory=dict, converter=_copy_headers)


class IBroadcastMessenger(Protocol):
    """Sends messages to other systems. Thread-safe.

    Implementations must pass ``BroadcastMessengerContract``.
    """

    @abstractmethod
    def send(self, topic: str, envelope: AggregateMessageEnvelope) -> Receipt:
        """Send a message and wait for the confirmation. Does not retry.

        Messages of one aggregate arrive in order if each is sent after the previous one was
        confirmed.

        Args:
            topic: The destination topic. No ``ITopicResolver`` is used.
            envelope: The message.

        Raises:
            ValueError: The topic is blank or invalid for the broker. Nothing was sent.
            BroadcastSendError: No confirmation; it may or may not have been delivered.
            BroadcastEnvelopeError: The message was permanently rejected and was not sent.
        """
