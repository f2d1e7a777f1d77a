"""Ports for serializing events and values.

The eager publisher, the relay and the broker adapters share one serializer.
"""

from abc import abstractmethod
from collections.abc import Callable
from typing import Protocol, runtime_checkable

import attrs

from pragmatic_ddd.domain.events import DomainEvent


class IEventSerializer(Protocol):
    """Turns events into bytes and back, without loss. Thread-safe.

    The bytes are UTF-8 JSON, unless the serializer has the optional attribute ``content_type``: a
    string such as ``"application/msgpack"``. With a type other than JSON, it may write any bytes.
    A serializer with the attribute receives the payloads of every content type.

    Implementations must pass ``SerializerRoundTripContract``, and those that write the default
    JSON format also ``EventSerializerContract``. Names are looked up in a registry: message content
    never causes code to be imported or executed.
    """

    @abstractmethod
    def serialize(self, event: DomainEvent) -> bytes:
        """Return the event in the serializer's format; it need not be registered.

        Raises:
            EventSerializationError: A value would not read back equal, as its declared type. The
                error names the event and the field.
        """

    @abstractmethod
    def deserialize(self, payload: bytes, *, event_type: str, event_version: int) -> DomainEvent:
        """Deserialize a payload, upcasting it to the current version of its class.

        Args:
            payload: The output of ``serialize``, from this or an older version of the code.
            event_type: The event's stable name or an alias.
            event_version: Schema version in which it was written.

        Raises:
            UnknownEventTypeError: The name is not registered, or the version is newer than the
                class; the same call may succeed after a deploy.
            EventDeserializationError: The payload is invalid for the event type. The error names
                the event and the field.
        """


@runtime_checkable
class IEventTypeCatalogue(Protocol):
    """An optional, thread-safe serializer capability: reporting which event types it can read.

    With it, subscribing to an unreadable event fails at startup, and an unknown event type can be
    distinguished from one without subscribers. Without it, these checks are skipped.
    """

    @abstractmethod
    def knows(self, event_type: str) -> bool:
        """Return whether events with this name can be deserialized.

        Args:
            event_type: The event's stable name or an alias.
        """


@attrs.frozen(kw_only=True)
class ValueCodec[T]:
    """Converts values of one type to and from JSON-compatible data without loss.

    ``pragmatic_ddd_orjson.ValueCodecs`` derives strict codecs from annotations. You can also write
    your own::

        ValueCodec(kind=Sku, to_json=lambda sku: sku.code, from_json=Sku)

    Attributes:
        kind: The class of the values, or an annotation such as ``tuple[Money, ...]``.
        to_json: Converts a value to a string, number, boolean, ``None``, or a list or dict of
            these. Raises ``ValueError`` if the conversion would be lossy.
        from_json: Converts that data back to an equal value of that class. Raises ``ValueError``
            if the data is invalid.
    """

    kind: type[T]
    to_json: Callable[[T], object]
    from_json: Callable[[object], T]
