"""Converts events to and from stream entries.

The field ``data`` holds the serializer's output, byte for byte. Each CloudEvents attribute is a
UTF-8 field named ``ce_<name>``.
"""

from collections.abc import Mapping
from typing import Final

import attrs

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.events import (
    Addressee,
    ReceivedEvent,
    attributes_and_body,
    received_event,
)
from pragmatic_ddd.application.events.formats import restored
from pragmatic_ddd.application.events.wire_format import ATTRIBUTES, DEAD_LETTER_AT, TYPE
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_redis.errors import RejectedMessageError

PREFIX: Final = "ce_"
DATA: Final = b"data"

_FIELDS: Final = {name: f"{PREFIX}{name}".encode() for name in ATTRIBUTES}


@attrs.frozen(kw_only=True)
class StreamEntry:
    """A received entry. ``fields`` is ``None`` if it was deleted before it was handled."""

    stream: str
    id: bytes
    fields: Mapping[bytes, bytes] | None = attrs.field(repr=False)

    def __str__(self) -> str:
        return f"entry {self.id.decode()} of {self.stream}"

    @property
    def event_type(self) -> str:
        """The ``type`` attribute, or an empty string."""
        return self._text(_FIELDS[TYPE])

    def event(self, topic: str) -> ReceivedEvent:
        """Parse the entry's attributes, or raise ``EventDeserializationError``."""
        fields = self.fields or {}
        return received_event(
            self._attributes(),
            fields.get(DATA, b""),
            where=str(self),
            topic=topic,
            redriven=DEAD_LETTER_AT.encode() in fields,
        )

    def as_foreign(self, topic: str) -> ForeignMessage:
        """Return the entry as a decoder receives it."""
        fields = self.fields or {}
        message = ForeignMessage(
            body=fields.get(DATA, b""),
            topic=topic,
            id=self.id.decode(),
            headers=foreign_fields(fields),
        )
        return restored(message, self._attributes())

    def _attributes(self) -> dict[str, str]:
        fields = self.fields or {}
        return {name: self._text(field) for name, field in _FIELDS.items() if field in fields}

    def _text(self, field: bytes) -> str:
        return (self.fields or {}).get(field, b"").decode(errors="replace")


def foreign_fields(fields: Mapping[bytes, bytes]) -> dict[str, str]:
    """Return the fields that are not the body, an attribute or part of a dead letter, as text."""
    return {
        name.decode(errors="replace"): value.decode(errors="replace")
        for name, value in fields.items()
        if name != DATA and not name.startswith((PREFIX.encode(), b"dead_letter_"))
    }


def fields_of(message: OutboxMessage, addressee: Addressee, *, source: str) -> list[bytes]:
    """Return the fields for an event: name, value, name, value, and so on.

    Raises:
        RejectedMessageError: An attribute cannot be encoded as UTF-8.
    """
    fields: list[bytes] = []
    attributes, body = attributes_and_body(message, addressee, source=source)
    for name, value in attributes.items():
        try:
            fields += (_FIELDS[name], value.encode())
        except UnicodeEncodeError as error:
            raise RejectedMessageError(
                f"{name}: {short_repr(value)} contains a lone surrogate"
            ) from error
    fields += (DATA, body)
    return fields
