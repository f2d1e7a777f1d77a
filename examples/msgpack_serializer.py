"""A serializer that writes MessagePack. It needs ``pip install msgpack``.

The default serializer still converts each value, so events keep their validation and upcasters.
"""

import json
from typing import cast

import msgpack

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class MessagePackSerializer:
    """Writes each event as a MessagePack map, and reads both MessagePack and JSON."""

    content_type = "application/vnd.msgpack"

    def __init__(self, registry: EventTypeRegistry) -> None:
        self._json = OrjsonEventSerializer(registry)

    def serialize(self, event: DomainEvent) -> bytes:
        """Return the event as MessagePack."""
        fields = json.loads(self._json.serialize(event))
        return cast("bytes", msgpack.packb(fields))

    def deserialize(self, payload: bytes, *, event_type: str, event_version: int) -> DomainEvent:
        """Read an event. Older events, and those of other services, may still be JSON."""
        if not payload.lstrip().startswith(b"{"):  # no MessagePack map starts with this byte
            try:
                payload = json.dumps(msgpack.unpackb(payload)).encode()
            except (TypeError, ValueError) as error:
                reason = f"expected a MessagePack map of JSON values: {error!r}"
                raise EventDeserializationError(event_type, "", reason) from error
        return self._json.deserialize(payload, event_type=event_type, event_version=event_version)

    def knows(self, event_type: str) -> bool:
        """Return whether the registry has this event."""
        return self._json.knows(event_type)
