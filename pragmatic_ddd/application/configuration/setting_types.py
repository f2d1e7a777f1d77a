"""Parsers for the supported setting types.

A parser accepts a string or a native value, such as a TOML integer, and returns exactly its target
type. Otherwise it raises a ``ValueError`` that states the expected format and omits the value,
which may be a secret. The error for a list does show the invalid item; its ``__cause__`` does not.
"""

import datetime as dt
import enum
import math
import re
import types
from collections.abc import Callable, Mapping
from decimal import Decimal, InvalidOperation
from functools import partial
from pathlib import Path
from typing import Literal, Union, get_args, get_origin

from pragmatic_ddd._plain_text import short_repr

Parser = Callable[[object], object]
DURATION_OR_OFF: object = dt.timedelta | Literal[False]

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}
_COLLECTIONS: Mapping[object, Callable[[list[object]], object]] = {
    tuple: tuple,
    list: list,
    frozenset: frozenset,
}
_UNITS = {
    **dict.fromkeys(("us", "microsecond", "microseconds"), dt.timedelta(microseconds=1)),
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), dt.timedelta(milliseconds=1)),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), dt.timedelta(seconds=1)),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), dt.timedelta(minutes=1)),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), dt.timedelta(hours=1)),
    **dict.fromkeys(("d", "day", "days"), dt.timedelta(days=1)),
    **dict.fromkeys(("w", "week", "weeks"), dt.timedelta(weeks=1)),
}
_DURATION_PART = re.compile(rf"(\d+(?:\.\d+)?)\s*({'|'.join(_UNITS)})(?![a-z])\s*")
_SHORT_DURATION = re.compile(f"(?:{_DURATION_PART.pattern})+")
_DAY_IN_ZONE = re.compile(r"(\d{4}-?(?:\d\d-?\d\d|W\d\d-?\d)) ?(Z|[+-]\d\d(?::?\d\d)?)")
_MINUTES_OR_MONTHS = re.compile(r"[\d.\s]+M\s*")
_ISO_DURATION = re.compile(r"P(?:(\d+)D)?(?:T(?=\d)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")


def duration(text: str) -> dt.timedelta:
    """Parse a duration: ``250ms``, ``30s``, ``1h30m``, ``7 days``, ``1w`` or ISO 8601 ``PT5M``.

    Raises:
        ValueError: The format is invalid, or the duration is too large for a ``timedelta``.
    """
    try:
        return _parse_duration(text.strip())
    except OverflowError:
        raise ValueError("expected a duration of less than a billion days") from None


def parse_datetime(text: str, default_time: dt.time = dt.time.min) -> dt.datetime:
    """Parse ISO 8601, or raise ``ValueError``. A date with an offset gets ``default_time``."""
    # Python takes any character as the separator, so it would read the offset as the time.
    if day := _DAY_IN_ZONE.fullmatch(text):
        text = f"{day[1]}T{default_time.isoformat()}{day[2]}"
    return dt.datetime.fromisoformat(text)


def may_mean_months(text: str) -> bool:
    """Return whether a duration is a number and ``M``, which is read as minutes."""
    return bool(_MINUTES_OR_MONTHS.fullmatch(text))


def _parse_duration(text: str) -> dt.timedelta:
    if _SHORT_DURATION.fullmatch(text.lower()):
        parts = _DURATION_PART.findall(text.lower())
        units = [_UNITS[unit] for _, unit in parts]
        if units == sorted(set(units), reverse=True):  # in 1m15d, m would mean months
            return sum((float(count) * _UNITS[unit] for count, unit in parts), dt.timedelta())
    iso = _ISO_DURATION.fullmatch(text.upper())
    if iso and any(iso.groups()):
        days, hours, minutes, seconds = (float(part or 0) for part in iso.groups())
        return dt.timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
    raise ValueError("expected a duration such as 250ms, 30s, 5min, 2h, 7d or PT5M")


def parser_for(kind: object) -> Parser:
    """Return the parser for a type.

    Type:
        timedelta: Write ``250ms``, ``30s``, ``5min``, ``2h``, ``7d``, ``1w``, ``7 days``, ``1h30m``
            with the largest unit first, or ISO 8601 such as ``PT5M``. A number without a unit is
            rejected.
        int, float: Write ``200`` or ``0.5``, as a string or a number.
        Decimal: Write a string such as ``0.10``, or an integer.
        bool: Write ``true``, ``yes``, ``on`` or ``1``, and ``false``, ``no``, ``off`` or ``0``.
        str, Path: A string is taken unchanged. A native number is rejected.
        date, datetime: Write ``2026-01-31``, ``2026-01-31T12:00:00Z``, or ``2026-01-31+08:00`` for
            the start of that day. A datetime needs an offset, also as a native value.
        Enum: Write a member's value, or its name in any letter case, such as ``dark-blue``.
        tuple, list, frozenset: Write ``a, b, c``, or an array.

    An optional type has the same format. An empty value leaves an optional setting unset, and is an
    error for a setting that needs a value. Trailing line breaks are removed from the library's
    settings. In your own settings, valid strings stay unchanged, even if they are empty.

    Raises:
        TypeError: The type is not supported as a setting.
    """
    kind = without_none(kind)
    if kind in _PARSERS:
        return _PARSERS[kind]
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return partial(_enum_member, kind)
    origin, items = get_origin(kind), get_args(kind)
    if origin in _COLLECTIONS and items[1:] == ((...,) if origin is tuple else ()):
        return partial(_items, _COLLECTIONS[origin], parser_for(items[0]))
    raise TypeError(f"unsupported setting type {kind}")


def without_none(kind: object) -> object:
    """Return ``T`` for ``T | None``, and any other type unchanged."""
    if get_origin(kind) in {Union, types.UnionType}:
        parts = [part for part in get_args(kind) if part is not types.NoneType]
        return parts[0] if len(parts) == 1 else kind
    return kind


def _typed(kind: type, message: str, parse_text: Callable[[str], object]) -> Parser:
    """Return a parser that accepts strings and values of exactly the given type."""

    def parse(value: object) -> object:
        if type(value) is kind:
            return value
        try:
            return parse_text(value.strip() if isinstance(value, str) else "")
        except KeyError, ValueError:
            raise ValueError(message) from None

    return parse


def _string(value: object) -> str:
    match value:
        case str():
            return value
        case _:
            raise ValueError("expected a quoted string")


def _boolean(value: object) -> bool:
    text = str(value).strip().lower() if isinstance(value, str | int) else ""
    if text not in _BOOLEANS:
        raise ValueError("expected true or false")
    return _BOOLEANS[text]


def _timedelta(value: object) -> dt.timedelta:
    return value if isinstance(value, dt.timedelta) else duration(str(value))


def _timedelta_or_off(value: object) -> dt.timedelta | Literal[False]:
    if str(value).strip().lower() in ("off", "false"):
        return False
    try:
        return _timedelta(value)
    except ValueError as error:
        raise ValueError(f"{error}, or off") from None


def _float(value: object) -> float:
    try:
        number = float(str(value))
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise ValueError("expected a number")
    return number


def _decimal(value: object) -> Decimal:
    try:
        # Reject floats: a binary 0.1 is no longer the number that was written in the file.
        number = Decimal("nan" if isinstance(value, float) else str(value))
    except InvalidOperation:
        number = Decimal("nan")
    if not number.is_finite():
        raise ValueError('expected a decimal number (in TOML, quote it: "0.1")')
    return number


def _datetime(value: object) -> dt.datetime:
    message = "expected a date and time with a UTC offset, such as 2026-01-31T12:00:00Z"
    try:
        instant = value if isinstance(value, dt.datetime) else parse_datetime(str(value))
    except ValueError:
        raise ValueError(message) from None
    if instant.utcoffset() is None:
        raise ValueError(message)
    return instant


def _path(value: object) -> Path:
    if isinstance(value, Path):
        return value
    if not isinstance(value, str) or not value.strip():
        raise ValueError("expected a path")
    return Path(value)


def _enum_member(kind: type[enum.Enum], value: object) -> enum.Enum:
    """Find an enum member by value or by case-insensitive name."""
    if isinstance(value, kind):
        return value
    by_value = {str(member.value): member for member in kind}
    members = {name.lower(): member for name, member in kind.__members__.items()} | by_value
    text = str(value).strip()
    found = members.get(text, members.get(text.lower().replace("-", "_")))
    if found is None:
        raise ValueError(f"expected one of {', '.join(by_value)}")
    return found


def _items(collection: Callable[[list[object]], object], parse: Parser, value: object) -> object:
    items: list[object] = []
    for position, item in enumerate(_split(value)):
        try:
            items.append(parse(item))
        except ValueError as error:
            raise ValueError(f"[{position}] = {short_repr(item)}: {error}") from error
    return collection(items)


def _split(value: object) -> list[object]:
    match value:
        case list() | tuple() | set() | frozenset():
            return list(value)
        case str() if not value.strip():
            return []
        case str() if all(item.strip() for item in value.split(",")):
            return [item.strip() for item in value.split(",")]
        case _:
            raise ValueError("expected a comma-separated list without empty items")


_PARSERS: Mapping[object, Parser] = {
    str: _string,
    int: _typed(int, "expected an integer", int),
    float: _float,
    Decimal: _decimal,
    bool: _boolean,
    dt.timedelta: _timedelta,
    DURATION_OR_OFF: _timedelta_or_off,
    dt.datetime: _datetime,
    dt.date: _typed(dt.date, "expected a date such as 2026-01-31", dt.date.fromisoformat),
    Path: _path,
}
