"""CloudEvents in structured mode: one JSON object, the envelope, holds attributes and data.

An envelope is recognised by its ``specversion`` member, not by the content type. Redis and RocketMQ
have no content type, and the official SDK's v1 Kafka binding sends that of the data instead.
"""

import base64
import json
from collections.abc import Mapping
from typing import Final

from pragmatic_ddd.application.events.wire_attributes import (
    ATTRIBUTES,
    DATACONTENTTYPE,
    SPECVERSION,
    TYPE,
)
from pragmatic_ddd.application.json_members import members_of, starts_object
from pragmatic_ddd.errors import EventDeserializationError

# The ``field`` of an error after which the event's type is unknown.
ENVELOPE: Final = "envelope"
MAX_ENVELOPE_BYTES: Final = 8 * 1024 * 1024

_CONTENT_TYPE: Final = "application/cloudevents+json"


def in_binary_mode(
    attributes: Mapping[str, str], body: bytes, *, where: str
) -> tuple[Mapping[str, str], bytes]:
    """Return the attributes and data of an envelope, and any other message unchanged.

    Raises:
        EventDeserializationError: The envelope is invalid or exceeds a limit.
    """
    is_declared = attributes.get(DATACONTENTTYPE, "").lower().startswith(_CONTENT_TYPE)
    if not is_declared and (
        attributes.get(TYPE) or not starts_object(body) or b'"specversion"' not in body
    ):
        return attributes, body
    try:
        members = _members(body)
    except ValueError as error:
        reason = f"{where}: {error}"
        raise EventDeserializationError(attributes.get(TYPE, ""), ENVELOPE, reason) from error
    if SPECVERSION not in members:
        return attributes, body
    try:
        return _attributes(members), _data(members)
    except ValueError as error:
        event_type = members.get(TYPE)
        if isinstance(event_type, str):
            raise EventDeserializationError(event_type, "", f"{where}: {error}") from error
        raise EventDeserializationError("", ENVELOPE, f"{where}: {error}") from error


def _members(body: bytes) -> dict[str, object]:
    if len(body) > MAX_ENVELOPE_BYTES:
        raise ValueError(
            f"expected an envelope of at most {MAX_ENVELOPE_BYTES} bytes, got {len(body)}; "
            f"send the event in binary mode"
        )
    return members_of(body)


def _attributes(members: Mapping[str, object]) -> dict[str, str]:
    attributes = {}
    for name in ATTRIBUTES:
        value = members.get(name)
        if isinstance(value, str):
            value.encode()  # raises for an unpaired surrogate, which JSON can escape
            attributes[name] = value
        elif isinstance(value, int | float):
            attributes[name] = json.dumps(value)
        elif value is not None:
            raise ValueError(f"attribute {name!r} must be a scalar, got an object or array")
    return attributes


def _data(members: Mapping[str, object]) -> bytes:
    data, encoded = members.get("data"), members.get("data_base64")
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):  # the sender serialized the data before passing it to the SDK
        return data.encode()
    if data is None and isinstance(encoded, str):
        try:
            return base64.b64decode(encoded, validate=True)
        except ValueError as error:
            raise ValueError(f"expected base64 in 'data_base64': {error}") from error
    found = "neither" if data is None else type(data).__name__
    raise ValueError(f"expected a JSON object in 'data' or 'data_base64', got {found}")
