"""Reads the top-level members of a JSON object without parsing what is nested in them.

Nested objects and arrays are returned as their original bytes, unvalidated. Their depth costs
neither stack nor memory here, and their numbers keep every digit.
"""

import json
import re
from typing import Final

MAX_MEMBERS: Final = 1024

_OBJECT_START = re.compile(rb"\s*+\{")
# The closing quote is optional, so that an unterminated string is scanned only once.
_TOKEN = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|(?P<open>[{\[])|(?P<close>[}\]])', re.DOTALL)


def starts_object(text: bytes) -> bool:
    """Return whether the text begins like a JSON object."""
    return _OBJECT_START.match(text) is not None


def members_of(text: bytes) -> dict[str, object]:
    """Return scalar members as Python values, and objects and arrays as bytes.

    Raises:
        ValueError: The text is not a JSON object, or has more than ``MAX_MEMBERS`` members.
    """
    if not starts_object(text):
        raise ValueError("expected a JSON object, got text that does not start with '{'")
    flat, nested = _flattened(text)
    try:
        members = json.loads(flat.decode())
    except ValueError as error:
        raise ValueError(f"expected a JSON object in UTF-8, got invalid JSON: {error}") from error
    _check_count(len(members))
    return {
        name: nested[value[0]] if isinstance(value, list) else value
        for name, value in members.items()
    }


def _flattened(text: bytes) -> tuple[bytes, list[bytes]]:
    """Cut out each nested value, and leave ``[its index]`` in its position."""
    flat = bytearray()
    nested: list[bytes] = []
    depth = start = top_level_tokens = 0
    for token in _TOKEN.finditer(text):
        if depth <= 1:
            _check_count(top_level_tokens // 2)
            top_level_tokens += 1
        if token.lastgroup == "open":
            if depth == 1:
                flat += text[start : token.start()]
                start = token.start()
            depth += 1
        elif token.lastgroup == "close":
            depth -= 1
            if depth == 1:
                flat += b"[%d]" % len(nested)
                nested.append(text[start : token.end()])
                start = token.end()
    if depth:
        raise ValueError("expected a JSON object, got unbalanced brackets")
    return bytes(flat) + text[start:], nested


def _check_count(members: int) -> None:
    if members > MAX_MEMBERS:
        raise ValueError(f"expected a JSON object with at most {MAX_MEMBERS} members, got more")
