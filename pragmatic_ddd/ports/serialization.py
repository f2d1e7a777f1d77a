"""Port: events as bytes. One implementation serves eager path, relay and broker alike."""

from abc import abstractmethod
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar, runtime_checkable

import attrs

from pragmatic_ddd.domain.events import DomainEvent

T = TypeVar("T")


class IEventSerializer(Protocol):
    """Turns events into UTF-8 JSON and back, without loss. Safe to call from any thread.

    Implementations must pass ``EventSerializerContract``. Names are looked up in a registry:
    nothing that a message says is ever imported or executed.
    """

    @abstractmethod
    def serialize(self, event: DomainEvent) -> bytes:
        """Return the event as UTF-8 JSON without NUL bytes; it need not be registered.

        Raises:
            EventSerializationError: A value cannot be written so that it comes back equal and
                of the same type; names event and field.
        """

    @abstractmethod
    def deserialize(self, payload: bytes, *, event_type: str, event_version: int) -> DomainEvent:
        """Return the event that the payload holds, brought to its class's present version.

        Args:
            payload: What ``serialize`` returned, in this or an older version of the code.
            event_type: Stable name, or a former one.
            event_version: Schema version in which it was written.

        Raises:
            UnknownEventTypeError: The name is not registered, or the version is newer than the
                class; the same call may succeed after a deploy.
            EventDeserializationError: The payload is not that event; names event and field.
        """


@runtime_checkable
class IEventTypeCatalogue(Protocol):
    """What a serializer may be besides: one that says beforehand which events it can read.

    Then a subscriber of an event that it cannot read is refused at the start, and a name that
    nobody here knows is told from one that nobody wants. A serializer without it is trusted.
    Safe to call from any thread.
    """

    @abstractmethod
    def knows(self, event_type: str) -> bool:
        """Say whether events of a name can be read.

        Args:
            event_type: Stable name, or a former one.
        """


@attrs.frozen(kw_only=True)
class ValueCodec(Generic[T]):
    """Both directions for values of one type: what is read is equal to what was written.

    ``pragmatic_ddd_orjson.ValueCodecs`` makes strict ones from annotations. One by hand:

        ValueCodec(kind=Sku, to_json=lambda sku: sku.code, from_json=Sku)

    Attributes:
        kind: The class of the values, or an annotation such as ``tuple[Money, ...]``.
        to_json: From a value to text, number, boolean, ``None``, list or dict of such; raises
            ``ValueError`` where that is not possible without loss.
        from_json: From that to an equal value of the same type; raises ``ValueError`` where it
            is none.
    """

    kind: type[T]
    to_json: Callable[[T], object]
    from_json: Callable[[object], T]
