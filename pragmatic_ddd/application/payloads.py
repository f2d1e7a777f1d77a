"""The stored form of a serializer's output, which may be any bytes.

The payload columns hold text. Output that is UTF-8 without NUL is stored unchanged, and other
output as ``{"$base64":"..."}``. Headers record its content type and that encoding, so a text that
resembles the encoded form is not mistaken for it, and a relay needs no serializer to send it.
"""

import base64
import binascii
import contextlib
import datetime as dt
import functools
import re
from collections.abc import Mapping
from typing import Final

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.application.inputs.timestamp import TIMESTAMP
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd.ports.message_headers import ALIASES, OCCURRED_AT, PAYLOAD_ENCODING, PAYLOAD_TYPE
from pragmatic_ddd.ports.outbox_message import OutboxMessage

_misuse = MisuseLog(__name__)

FORMAT_HEADERS: Final = frozenset({PAYLOAD_TYPE, PAYLOAD_ENCODING})

JSON: Final = "application/json"
STRUCTURED: Final = "application/cloudevents"  # the start of every envelope's content type

_BASE64: Final = "base64"
_ENCODED_START: Final = b'{"$base64":"'
_ENCODED_END: Final = b'"}'

_MAX_CONTENT_TYPE_LENGTH: Final = 255  # the limit of AMQP's property
_IS_CONTENT_TYPE = re.compile(r"[\w!#$&^.+-]+/[\w!#$&^.+-]+(?: *;[ -~]*[!-~])?", re.ASCII)
_IS_JSON = re.compile(r"[\w.+-]+/(?:[\w.+-]+\+)?json\s*(?:;.*)?", re.IGNORECASE)

_OCCURRED_AT_KEY: Final = b'"occurred_at"'
_OCCURRED_AT = re.compile(_OCCURRED_AT_KEY + rb'\s*:\s*"(' + TIMESTAMP.encode() + rb')"')
_OCCURRED_AT_SEARCH_BYTES: Final = 4096
_BRACE: Final = ord("{")


def is_json(content_type: str) -> bool:
    """Return whether a content type is JSON, or a format that is based on it."""
    return _IS_JSON.fullmatch(content_type) is not None


def is_content_type(text: str) -> bool:
    """Return whether a text can be the content type of an event's data, on every broker."""
    return (
        len(text) <= _MAX_CONTENT_TYPE_LENGTH
        and _IS_CONTENT_TYPE.fullmatch(text) is not None
        and not text.lower().startswith(STRUCTURED)
    )


def content_type_of(serializer: object) -> str | None:
    """Return the content type that a serializer declares, if any.

    A custom serializer may use the attribute for something else, so another value is ignored.
    """
    declared = getattr(serializer, "content_type", None)
    if isinstance(declared, str):
        return _checked_content_type(declared, type(serializer).__name__)
    return None


@functools.lru_cache(maxsize=64)  # also limits the warning to one for each serializer class
def _checked_content_type(declared: str, serializer_name: str) -> str | None:
    if is_content_type(declared):
        return declared
    _misuse.always("invalid-content-type").warn(
        "%s.content_type is ignored, and its events are sent as %s: expected a media type such as "
        "'application/msgpack', in at most %d ASCII characters and not %s, got %s",
        *(serializer_name, JSON, _MAX_CONTENT_TYPE_LENGTH, STRUCTURED, safe_repr(declared)),
    )
    return None


def stored_output(
    output: bytes, headers: dict[str, str], event: DomainEvent, serializer: object
) -> bytes:
    """Return the payload for a serializer's output, and describe it in ``headers``.

    Raises:
        EventSerializationError: The output is binary, and the serializer declares JSON or no type.
    """
    if not FORMAT_HEADERS.isdisjoint(headers):  # copied from another message
        remove_format(headers)
        headers.pop(OCCURRED_AT, None)  # it would replace this event's time
    if event.event_aliases:
        headers[ALIASES] = ",".join(event.event_aliases)
    elif ALIASES in headers:  # a consumer would take this event for the one that it was copied from
        del headers[ALIASES]
    content_type = content_type_of(serializer)
    unchecked: object = output  # OutboxMessage rejects another type
    is_binary = isinstance(unchecked, bytes) and not is_text(output)
    if is_binary and (content_type is None or is_json(content_type)):
        declared = "none" if content_type is None else repr(content_type)
        raise EventSerializationError(
            event.event_type,
            "",
            f"{type(serializer).__name__} wrote binary data (empty, not UTF-8, or with NUL), which "
            f"needs a content_type attribute such as 'application/msgpack', got {declared}",
        )
    if content_type is None:
        return output
    payload = output if content_type == JSON else stored_body(output, headers, content_type)
    if not is_json(content_type) or occurred_at_in(payload) is None:
        headers.setdefault(OCCURRED_AT, event.occurred_at.astimezone(dt.UTC).isoformat())
    return payload


def stored_body(body: bytes, headers: dict[str, str], content_type: str) -> bytes:
    """Return the payload for a body of this content type, and describe it in ``headers``."""
    remove_format(headers)
    headers[PAYLOAD_TYPE] = content_type
    if is_text(body):
        return body
    headers[PAYLOAD_ENCODING] = _BASE64
    return _ENCODED_START + base64.b64encode(body) + _ENCODED_END


def body_of(message: OutboxMessage) -> bytes:
    """Return the bytes that the serializer wrote, which ``payload`` may hold as base64."""
    if PAYLOAD_ENCODING not in message.headers:
        return message.payload
    body = binary_body(message.payload, message.headers)
    return message.payload if body is None else body


def binary_body(payload: bytes, headers: Mapping[str, str]) -> bytes | None:
    """Return the bytes in an encoded payload, or ``None`` if it is text, such as an erased one."""
    is_marked = headers.get(PAYLOAD_ENCODING) == _BASE64 and PAYLOAD_TYPE in headers
    if is_marked and payload.startswith(_ENCODED_START) and payload.endswith(_ENCODED_END):
        encoded = payload[len(_ENCODED_START) : -len(_ENCODED_END)]
        with contextlib.suppress(binascii.Error):  # the serializer reports a damaged payload
            return base64.b64decode(encoded, validate=True)
    return None


def is_text(body: bytes) -> bool:
    """Return whether a payload column can hold a body unchanged."""
    if not body or b"\0" in body:
        return False
    try:
        return body.isascii() or bool(body.decode())
    except UnicodeDecodeError:
        return False


def occurred_at_in(payload: bytes) -> str | None:
    """Return the payload's ``occurred_at`` if it precedes every nested object.

    This avoids parsing the JSON, which would dominate the cost of building a message. If only the
    opening brace precedes the key, the key is at the top level.
    """
    start = payload.find(_OCCURRED_AT_KEY, 0, _OCCURRED_AT_SEARCH_BYTES)
    if start < 0 or payload.find(_BRACE, 1, start) > 0:
        return None
    found = _OCCURRED_AT.match(payload, start)
    return None if found is None else found[1].decode()


def remove_format(headers: dict[str, str]) -> None:
    """Remove the headers that describe a payload's content type and encoding."""
    for name in FORMAT_HEADERS:
        headers.pop(name, None)
