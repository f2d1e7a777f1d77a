"""Hooks for scalars, enums and literals.

Scalars are written as follows::

    str, bool, float    the native JSON type
    int                 a number up to 53 bits, which every parser preserves; else a string
    Decimal             a string that preserves the exponent: "1.10", "-0", "1E+2"
    datetime            ISO 8601: "2026-01-02T03:04:05.000006+09:00"; naive only in a job
    date, time          ISO 8601
    timedelta           ISO 8601 in seconds: "PT90.5S", "-PT1S"
    UUID                36 characters
    bytes               base64

Enums, database drivers and time-freezing libraries subclass these types. An instance of such a
subclass is accepted if it round-trips to an equal value, and is read back as the annotated
class. An aware datetime is read back with a fixed offset instead of its named zone. It is the same
instant, although ``==`` is false for times that a DST transition repeats or skips.
"""

import base64
import contextlib
import datetime as dt
import enum
import functools
import math
import operator
import re
import uuid
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any

from pragmatic_ddd.domain.failures import describe_failure
from pragmatic_ddd.domain.typed_ids import (
    IdClass,
    id_text,
)
from pragmatic_ddd_orjson.hooks import (
    ConversionError,
    Hooks,
    unexpected,
    unwritable,
    write_if_equal,
)
from pragmatic_ddd_orjson.job_payloads import in_job_payload
from pragmatic_ddd_orjson.schemas import BITS, MEMBERS, Definitions, Schema, fixed

_MAX_SAFE_INTEGER = 2**53 - 1
_INTEGER = re.compile(r"-?[0-9]+")
_DIGITS = f"^{_INTEGER.pattern}$"
_JSON_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", type(None): "null"}
_SECONDS = re.compile(r"(-?)PT([0-9]+)(?:\.([0-9]{1,6}))?S")


def text_hooks(
    kind: type,
    write: Callable[[Any], str],
    read: Callable[[str], Any],
    equal: Callable[[Any, Any], bool] = operator.eq,
    *,
    form: str | None = None,
) -> Hooks:
    """Return the hooks for a class with a lossless string representation.

    Args:
        kind: The class.
        write: Converts a value to a string, or raises ``ValueError``.
        read: Converts the string back to an equal value, or raises ``ValueError``.
        equal: Compares a subclass instance with its round-tripped value.
        form: The ``format`` in its schema. By default it is named after the class.
    """
    expected = f"expected a valid {kind.__name__}"

    def write_text(value: object) -> object:
        if not isinstance(value, kind):
            if kind is Decimal and _is_integer(value):  # such as the sum of no amounts
                return write_if_equal(value, int, Decimal, write_text)
            return unwritable(value, kind.__name__)
        try:
            text = write(value)
            is_exact = type(value) is kind or equal(read(text), value)
        except ConversionError as error:
            return error
        except (ValueError, ArithmeticError) as error:
            return ConversionError(f"{expected}, but writing it raised {describe_failure(error)}")
        return text if is_exact else unwritable(value, kind.__name__)

    def read_text(raw: object, _: object) -> object:
        if type(raw) is not str:
            raise unexpected(raw, f"a {kind.__name__} string")
        try:
            return read(raw)
        except (ValueError, ArithmeticError, LookupError, TypeError) as error:
            raise ConversionError(f"{expected}, got another string") from error

    return Hooks(write_text, read_text, fixed(type="string", format=form or f"x-{kind.__name__}"))


def _exact_hooks(kind: type) -> Hooks:
    def write(value: object) -> object:
        return value if type(value) is kind else unwritable(value, kind.__name__)

    def read(raw: object, _: object) -> object:
        if type(raw) is kind:
            return raw
        raise unexpected(raw, kind.__name__)

    return Hooks(write, read, fixed(type=_JSON_TYPES[kind]))


def typed_id_hooks(described: IdClass, plain: Hooks) -> Hooks:
    """Return the hooks that write a typed id as its string, integer or UUID."""
    name = described.kind.__name__

    def write(value: object) -> object:
        # A column without IdType loads the plain type, and asyncpg its own subclass of UUID.
        is_uuid = described.plain_type is uuid.UUID and isinstance(value, uuid.UUID)
        is_plain = described.field is None and (is_uuid or type(value) is described.plain_type)
        if is_plain or type(value) is described.kind:
            unwrapped = described.unwrap(value)
            with contextlib.suppress(TypeError, ValueError):
                restored = described.wrap(unwrapped)
                state = getattr(value, "__dict__", None)
                if restored == value and (not state or state == vars(restored)):
                    return plain.write(unwrapped)
        return unexpected(value, f"a {name} that its constructor restores")

    def read(raw: object, kind: object) -> object:
        value = plain.read(raw, kind)
        try:
            return described.wrap(value)
        except (TypeError, ValueError) as error:
            raise ConversionError(
                f"{name} rejected the value with {describe_failure(error)}"
            ) from error

    return Hooks(write, read, plain.describe)


def _write_str(value: object) -> object:
    if type(value) is str:
        return value
    is_typed_id = isinstance(value, str) and not isinstance(value, enum.Enum)
    return id_text(value) if is_typed_id else write_if_equal(value, str, id_text, _write_str)


def _write_int(value: object) -> object:
    if type(value) is int and -_MAX_SAFE_INTEGER <= value <= _MAX_SAFE_INTEGER:
        return value
    if type(value) is int or not isinstance(value, int) or type(value) is bool:
        return _write_digits(value)
    if isinstance(value, enum.Enum):
        return write_if_equal(value, int, int, _write_int)
    return _write_int(int(value))  # a typed id, which need not equal its number


def _is_integer(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _write_digits(value: object) -> object:
    if type(value) is bool:
        return unwritable(value, "int")
    if type(value) is not int:
        return write_if_equal(value, int, int, _write_digits)
    try:
        return str(value)
    except ValueError as error:  # thousands of digits
        return ConversionError(str(error))


def _read_int(raw: object, _: object, expected: str = "int") -> int:
    """Read a JSON integer, or a large one written as text; errors name the ``expected`` type."""
    if type(raw) is int:
        return raw
    if type(raw) is str and _INTEGER.fullmatch(raw):
        try:
            return int(raw)
        except ValueError as error:  # thousands of digits
            raise ConversionError(str(error)) from error
    raise unexpected(raw, expected)


def _write_float(value: object) -> object:
    if type(value) is not float:
        if type(value) is int:  # type checkers accept an int, which stays an int
            return _write_int(value)
        if _is_integer(value):
            return write_if_equal(value, int, int, _write_int)
        return write_if_equal(value, float, float, _write_float)
    return value if math.isfinite(value) else ConversionError("expected a finite float")


def _read_float(raw: object, kind: object) -> float:
    return raw if type(raw) is float else _read_int(raw, kind, "float")


def _finite(value: Decimal) -> Decimal:
    if not value.is_finite():
        raise ConversionError("expected a finite Decimal")
    return value


def _checked_zone(value: dt.datetime) -> dt.datetime:
    if value.utcoffset() is None and not in_job_payload.get():
        raise ConversionError("the value has no time zone: use an aware datetime")
    return value


def _is_same_moment(moment: dt.datetime, other: dt.datetime) -> bool:
    """Compare local time and offset; ``==`` is false across zones in a repeated DST hour."""
    has_same_offset = moment.utcoffset() == other.utcoffset()
    return has_same_offset and moment.replace(tzinfo=None) == other.replace(tzinfo=None)


def _write_time(value: dt.time) -> str:
    if value.tzinfo is not None and value.utcoffset() is None:
        raise ConversionError("expected a naive time or a fixed UTC offset, got a named zone")
    return value.isoformat()


def _write_timedelta(value: dt.timedelta) -> str:
    seconds, microseconds = divmod(abs(value) // dt.timedelta(microseconds=1), 1_000_000)
    fraction = f".{microseconds:06}".rstrip("0") if microseconds else ""
    return f"{'-' if value < dt.timedelta() else ''}PT{seconds}{fraction}S"


def _read_timedelta(text: str) -> dt.timedelta:
    match = _SECONDS.fullmatch(text)
    if match is None:
        raise ConversionError("expected a duration in seconds, such as PT90.5S")
    sign, seconds, fraction = match.groups()
    microseconds = int(seconds) * 1_000_000 + int((fraction or "").ljust(6, "0"))
    return dt.timedelta(microseconds=-microseconds if sign else microseconds)


def _read_bytes(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


TEXTS: dict[Any, Hooks] = {
    str: _exact_hooks(str)._replace(write=_write_str),
    Decimal: text_hooks(
        Decimal, lambda v: str(_finite(v)), lambda text: _finite(Decimal(text)), form="decimal"
    ),
    dt.datetime: text_hooks(
        dt.datetime,
        lambda value: _checked_zone(value).isoformat(),
        lambda text: _checked_zone(dt.datetime.fromisoformat(text)),
        _is_same_moment,
        form="date-time",
    ),
    dt.date: text_hooks(dt.date, dt.date.isoformat, dt.date.fromisoformat, form="date"),
    # The standard format "time" requires an offset, and "duration" has no sign or fraction.
    dt.time: text_hooks(dt.time, _write_time, dt.time.fromisoformat, form="iso-time"),
    dt.timedelta: text_hooks(dt.timedelta, _write_timedelta, _read_timedelta, form="iso-duration"),
    uuid.UUID: text_hooks(uuid.UUID, str, uuid.UUID, form="uuid"),
}
SCALARS: dict[Any, Hooks] = {
    **TEXTS,
    bool: _exact_hooks(bool),
    int: Hooks(_write_int, _read_int, fixed(type=["integer", "string"], pattern=_DIGITS)),
    float: Hooks(_write_float, _read_float, fixed(type=["number", "string"], pattern=_DIGITS)),
    bytes: text_hooks(
        bytes, lambda value: base64.b64encode(value).decode(), _read_bytes, form="byte"
    ),
    None: _exact_hooks(type(None)),
    type(None): _exact_hooks(type(None)),
}
KEYS: dict[Any, Hooks] = {
    **TEXTS,
    int: Hooks(_write_digits, _read_int, fixed(type="string", pattern=_DIGITS)),
}


def enum_hooks(kind: type[enum.Enum], *, as_keys: bool = False) -> Hooks:
    """Return the hooks of an enum: members by their value, flags by their number."""
    encoded: dict[tuple[type, object], object] = {
        (kind, member): _encoded(member) for member in kind
    }
    if as_keys:
        if issubclass(kind, enum.Flag) or not all(type(e) in (str, int) for e in encoded.values()):
            raise ConversionError(f"{kind!r} cannot be a key in JSON")
        encoded = {member: str(raw) for member, raw in encoded.items()}
    write, read, describe = (
        _flag_hooks(kind) if issubclass(kind, enum.Flag) else _choice_hooks(encoded, kind.__name__)
    )

    def describe_members(definitions: Definitions) -> Schema:
        numbers = {member.name: member.value for member in kind if type(member.value) is int}
        return describe(definitions) | ({MEMBERS: numbers} if numbers else {})

    return Hooks(write, read, describe_members)


def literal_hooks(choices: Iterable[object]) -> Hooks:
    """Return the hooks of a ``Literal``; 1, True and an enum member are distinct."""
    encoded = {(type(choice), choice): _encoded(choice) for choice in choices}
    return _choice_hooks(encoded, f"one of {[choice for _, choice in encoded]}")


def _encoded(choice: object) -> object:
    value = choice.value if isinstance(choice, enum.Enum) else choice
    hooks = SCALARS.get(type(value))
    if hooks is None:
        raise ConversionError(
            f"the value of {choice!r} must be a scalar, such as a string or a number"
        )
    return hooks.write(value)


def _choice_hooks(encoded: dict[tuple[type, object], object], name: str) -> Hooks:
    choices = {(type(raw), raw): choice for (_, choice), raw in encoded.items()}
    if len(choices) < len(encoded):
        raise ConversionError(f"two values of {name} serialize to the same JSON")

    def write(value: object) -> object:
        try:
            return encoded[type(value), value]
        except KeyError, TypeError:  # a list or a dict has no hash
            return unwritable(value, name)

    def read(raw: object, _: object) -> object:
        try:
            return choices[type(raw), raw]
        except KeyError, TypeError:
            raise unexpected(raw, name) from None

    def describe(_: Definitions) -> Schema:
        values = [raw for kind, raw in choices if kind in _JSON_TYPES]
        kinds = {_JSON_TYPES[type(raw)] for raw in values}
        return {"type": kinds.pop(), "enum": values} if len(kinds) == 1 else {"enum": values}

    return Hooks(write, read, describe)


def _flag_hooks(kind: type[enum.Flag]) -> Hooks:
    number = SCALARS[int]

    def write(value: object) -> object:
        return (
            number.write(value.value)
            if isinstance(value, kind)
            else unwritable(value, kind.__name__)
        )

    def read(raw: object, _: object) -> object:
        try:
            return kind(_read_int(raw, int, kind.__name__))
        except ValueError as error:
            raise ConversionError(f"expected a valid {kind.__name__}, got another int") from error

    def describe(definitions: Definitions) -> Schema:
        schema = number.describe(definitions)
        mask = functools.reduce(
            operator.or_, (member.value for member in kind.__members__.values()), 0
        )
        try:
            kind(1 << mask.bit_length())  # an IntFlag accepts unknown bits
        except TypeError, ValueError:
            schema[BITS] = [bit for bit in range(mask.bit_length()) if mask >> bit & 1]
        return schema

    return Hooks(write, read, describe)
