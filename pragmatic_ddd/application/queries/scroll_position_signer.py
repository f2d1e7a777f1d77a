"""Encodes scroll positions as signed tokens, for links and API cursors.

A token consists of a JSON payload and its HMAC-SHA-256 (RFC 2104) truncated to 128 bits, both in
URL-safe base64. It is signed but not encrypted, so a client can read the sort keys of one row.
"""

import base64
import binascii
import datetime as dt
import hashlib
import hmac
import json
from collections.abc import Callable
from decimal import Decimal
from uuid import UUID

import attrs

from pragmatic_ddd.application.inputs.arguments import check_type
from pragmatic_ddd.errors import ScrollPositionError
from pragmatic_ddd.ports.queries import ScrollPosition, ScrollValue

_FORMAT = 1
_PURPOSE = b"pragmatic_ddd scroll position\0"
_MIN_SECRET_BYTES = 16
_SIGNATURE_BYTES = 16

# Types that JSON lacks are tagged by name. datetime is a subclass of date, so it must come first.
_ENCODERS: dict[type, tuple[str, Callable[..., str]]] = {
    Decimal: ("decimal", str),
    dt.datetime: ("datetime", dt.datetime.isoformat),
    dt.date: ("date", dt.date.isoformat),
    UUID: ("uuid", str),
    bytes: ("bytes", bytes.hex),
}
_DECODERS: dict[str, Callable[[str], ScrollValue]] = {
    "decimal": Decimal,
    "datetime": dt.datetime.fromisoformat,
    "date": dt.date.fromisoformat,
    "uuid": UUID,
    "bytes": bytes.fromhex,
}


def _check_secret(_: object, attribute: "attrs.Attribute[bytes]", value: object) -> None:
    if not isinstance(value, bytes):  # check_type would show the secret
        raise TypeError(f"{attribute.name}: expected bytes, got {type(value).__name__}")
    if len(value) < _MIN_SECRET_BYTES:
        raise ValueError(
            f"{attribute.name} must be at least {_MIN_SECRET_BYTES} bytes, got {len(value)}; "
            "generate one with secrets.token_bytes(32)"
        )


@attrs.frozen
class ScrollPositionSigner:
    """Converts scroll positions to signed tokens and back.

    Give a client the token as its cursor, and read it back from the next request::

        signer = ScrollPositionSigner(secret)
        cursor = signer.text(result.position) if result.has_next else None
        after = signer.position(cursor) if cursor else None

    A token is not encrypted, so clients can read its sort keys.

    Attributes:
        secret: At least 16 random bytes, shared by all processes that serve the same clients.
            Changing it invalidates all existing tokens, so clients must restart scrolling.

    Raises:
        TypeError: The secret is not ``bytes``.
        ValueError: The secret is too short.
    """

    secret: bytes = attrs.field(validator=_check_secret, repr=False)

    def text(self, position: ScrollPosition) -> str:
        """Return a token for the position, made of letters, digits, ``-``, ``_`` and one dot."""
        check_type("position", position, ScrollPosition)
        values = [_encode(value) for value in position.values]
        payload = json.dumps([_FORMAT, position.order, values], separators=(",", ":"))
        return self._signed(payload.encode())

    def position(self, text: str) -> ScrollPosition:
        """Verify a token and return its position.

        Raises:
            ScrollPositionError: The token is malformed, modified or signed with another secret.
            TypeError: ``text`` is not a string.
        """
        check_type("text", text, str)
        payload = _payload(text)
        if payload is None or not hmac.compare_digest(self._signed(payload), text):
            raise ScrollPositionError(
                "invalid signature: the token was modified or was not issued by this application"
            )
        version, *content = json.loads(payload)
        if version != _FORMAT:
            raise ScrollPositionError(f"expected token format {_FORMAT}, got {version}")
        order, values = content
        return ScrollPosition(order=order, values=tuple(_decode(value) for value in values))

    def _signed(self, payload: bytes) -> str:
        digest = hmac.new(self.secret, _PURPOSE + payload, hashlib.sha256).digest()
        return f"{_to_base64(payload)}.{_to_base64(digest[:_SIGNATURE_BYTES])}"


def _payload(text: str) -> bytes | None:
    encoded = text.partition(".")[0]
    if not text.isascii():
        return None
    try:
        return base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars="-_", validate=True)
    except binascii.Error, ValueError:
        return None


def _to_base64(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def _encode(value: ScrollValue) -> object:
    for kind, (name, write) in _ENCODERS.items():
        if isinstance(value, kind):
            return {name: write(value)}
    return value


def _decode(encoded: object) -> ScrollValue:
    if isinstance(encoded, dict):
        [(name, text)] = encoded.items()
        return _DECODERS[name](text)
    return encoded  # type: ignore[return-value]  # the signature guarantees a valid value
