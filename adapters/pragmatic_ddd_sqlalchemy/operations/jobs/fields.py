"""Reads the user's fields from a stored payload, and compares them with those of a search."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.annotations import annotations_of
from pragmatic_ddd.domain.typed_ids import id_text, is_id
from pragmatic_ddd_sqlalchemy.tables import ERASED

_LIBRARY_FIELDS = frozenset(annotations_of(DomainEvent))
_MAX_SUMMARY_LENGTH = 80
_MAX_VALUE_LENGTH = 40
_MAX_CONDITIONS = 10
_MAX_CONDITION_LENGTH = 1000
_WITH_EXPONENT = re.compile(r"-?[\d.]+e[-+]\d+")
_WHITESPACE = " \t\n\r"
# No JSON encoder escapes these characters, so they appear in a payload as they were typed.
_UNESCAPED = re.compile(r"[\w .:@-]+", re.ASCII)


def parse_fields(texts: Iterable[str]) -> dict[str, str]:
    """Parse conditions such as ``order_id=4711``, or raise ``ValueError``."""
    fields: dict[str, str] = {}
    for text in texts:
        name, separator, value = (part.strip() for part in text.partition("="))
        if not (name and separator):
            raise ValueError(f"expected NAME=VALUE, such as order_id=4711, got {safe_repr(text)}")
        if fields.setdefault(name, value) != value:
            raise ValueError(f"the field {safe_repr(name)} is given twice")
    return dict(FieldFilter.of(fields).values)


def document_of(
    payload: str | None, message_id: str, *, is_received: bool
) -> dict[str, object] | None:
    """Return a payload as an object, or ``None`` if it is missing, erased or encrypted.

    A serializer stores the event's id, so a payload without it is a wrapper around ciphertext.
    Another system's event need not contain its id. It counts as a wrapper if it has one member.
    """
    if payload is None:
        return None
    try:
        document = json.loads(payload, parse_constant=str)
    except ValueError, RecursionError:
        return None
    if not isinstance(document, dict):
        return None
    has_id = "event_id" in document or message_id in payload
    return document if has_id or (is_received and len(document) > 1) else None


def user_fields(document: Mapping[str, object]) -> dict[str, object]:
    """Return the fields that the event's class has added to ``DomainEvent``."""
    return {name: value for name, value in document.items() if name not in _LIBRARY_FIELDS}


def summary_of(fields: Mapping[str, object]) -> str:
    """Return the first fields on one short line, as ``name=value`` separated by spaces."""
    pairs = [
        f"{name}={_shortened(_text_of(value), _MAX_VALUE_LENGTH)}" for name, value in fields.items()
    ]
    return _shortened(" ".join(pairs), _MAX_SUMMARY_LENGTH)


@attrs.frozen
class FieldFilter:
    """The values that a payload must have, as text, by the dotted names of their fields."""

    values: Mapping[str, str]

    @classmethod
    def of(cls, fields: Mapping[str, object]) -> FieldFilter:
        """Check the fields of a search, or raise ``TypeError`` or ``ValueError``."""
        check_type("fields", fields, Mapping)
        if not 1 <= len(fields) <= _MAX_CONDITIONS:
            raise ValueError(f"a search needs 1 to {_MAX_CONDITIONS} fields, got {len(fields)}")
        values = {}
        for name, value in fields.items():
            check_type("the name of a field", name, str)
            values[name] = _searched_text(name, value)
            if len(name) + len(values[name]) > _MAX_CONDITION_LENGTH:
                raise ValueError(
                    f"a field's name and value may have {_MAX_CONDITION_LENGTH} characters together"
                )
        return cls(values)

    def candidates(self, payload: sa.ColumnElement[str]) -> sa.ColumnElement[bool]:
        """Return a condition that admits all matching and all unreadable payloads, and few others.

        It uses no JSON function, because those fail on a single invalid payload.
        """
        may_match = [_may_have(payload, name, value) for name, value in self.values.items()]
        may_be_unreadable = payload.not_like('%"event_id"%') & (payload != ERASED)
        return sa.and_(*may_match) | may_be_unreadable

    def matches(self, document: Mapping[str, object]) -> bool:
        """Return whether a payload has all the values, or the event in its envelope has."""
        if self._has_values(document):
            return True
        return "event_id" not in document and any(
            isinstance(member, dict) and "event_id" in member and self._has_values(member)
            for member in document.values()
        )

    def _has_values(self, document: Mapping[str, object]) -> bool:
        return all(
            value in _texts_at(document, name.split(".")) for name, value in self.values.items()
        )


def _searched_text(name: str, value: object) -> str:
    if value is None or isinstance(value, str | bool | float):
        return _text_of(value)
    if is_id(value):
        return id_text(value)
    raise TypeError(
        f"field {safe_repr(name)}: expected text, a number, a UUID, a boolean or None, got "
        f"{type(value).__qualname__}; pass other values as the text that the payload has"
    )


def _may_have(payload: sa.ColumnElement[str], name: str, value: str) -> sa.ColumnElement[bool]:
    """The value follows the name, which keeps the digits of ids and times from matching."""
    start = f"%{_longest_unescaped(name.rpartition('.')[2])}%"
    if _WITH_EXPONENT.fullmatch(value):  # encoders spell it differently
        return payload.like(start)
    contains = payload.like(f"{start}{_longest_unescaped(value)}%")
    if not (value.isascii() and value.isdigit()):
        return contains
    # A short number is part of many longer ones.
    begins = (payload.like(f"{start}{before}{value}%") for before in f':[,"{_WHITESPACE}')
    ends = (payload.like(f"{start}{value}{after}%") for after in f'}}],"{_WHITESPACE}')
    return contains & sa.or_(*begins) & sa.or_(*ends)


def _longest_unescaped(text: str) -> str:
    parts: list[str] = _UNESCAPED.findall(text)
    return max(parts, key=len, default="")


def _texts_at(document: Mapping[str, object], path: list[str]) -> Iterator[str]:
    """Yield the values at a path as text. A list stands for each of its items."""
    remaining: list[tuple[object, int]] = [(document, 0)]
    while remaining:
        value, depth = remaining.pop()
        if isinstance(value, list):
            remaining.extend((item, depth) for item in value)
        elif not isinstance(value, dict):
            if depth == len(path):
                yield _text_of(value)
        elif depth < len(path) and path[depth] in value:
            remaining.append((value[path[depth]], depth + 1))


def _text_of(value: object) -> str:
    if isinstance(value, str):
        return value
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    except RecursionError:
        return "…"


def _shortened(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 1]}…"
