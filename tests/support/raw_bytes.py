"""An event and a serializer with which a test chooses every byte of a payload."""

from pragmatic_ddd import DomainEvent

EVERY_BYTE = bytes(range(256))


class Scanned(DomainEvent, name="raw.scanned"):
    data: bytes


class RawSerializer:
    """Writes only ``data``. The event's id and time must come from its message."""

    def __init__(self, content_type="application/octet-stream"):
        self.content_type = content_type

    def serialize(self, event):
        return event.data

    def deserialize(self, payload, *, event_type, event_version):
        return Scanned(aggregate_id="a", data=payload)
