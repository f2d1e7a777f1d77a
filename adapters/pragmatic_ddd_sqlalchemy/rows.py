"""Conversion between outbox messages and table rows, and the limits on column values.

The limits are the same on every database. A value that any supported database would truncate,
round, convert or confuse with another value is rejected before a statement is sent. Informational
text, such as an error message, is truncated instead.
"""

import datetime as dt
import json
import re
import reprlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from pragmatic_ddd.ports.outbox_message import (
    ClaimedMessage,
    FailedTry,
    OutboxEntry,
    OutboxMessage,
    OutboxStatus,
)
from pragmatic_ddd_sqlalchemy.primitives.error_types import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.tables import (
    ERASED,
    MAX_ERROR_LENGTH,
    MAX_KEY_LENGTH,
    MAX_RECEIPT_LENGTH,
    MAX_TOKEN_LENGTH,
    UNCONFIRMED_AT,
)

# PostgreSQL cannot store NUL, and a lone surrogate cannot be encoded for any database.
_UNSTORABLE = re.compile("[\0\ud800-\udfff]")
# A token that matches no row. It is not empty because MariaDB can be configured to treat an empty
# string as NULL, which would match every unclaimed row.
NO_TOKEN = "nobody"  # noqa: S105  # not a secret
_BITS = {"aggregate_version": 64, "event_index": 32, "event_version": 32}

_INT32_LIMIT = 1 << 31
_LIMITS = {name: 1 << (bits - 1) for name, bits in _BITS.items()}

# The order matters: rows are unpacked by position, which is three times as fast as by name.
CLAIMED_COLUMNS = (
    "id",
    "attempts",
    "failures",
    "message_id",
    "aggregate_type",
    "aggregate_id",
    "aggregate_version",
    "event_index",
    "event_type",
    "event_version",
    "payload",
    "headers",
)
ENTRY_COLUMNS = (
    *CLAIMED_COLUMNS,
    "status",
    "due_at",
    "last_error",
    "created_at",
    "sent_at",
    "receipt",
)
# Shown to operators instead of an unreadable payload.
_UNREADABLE = '"(cannot be read)"'
_CLAIMED_COLUMN_COUNT = len(CLAIMED_COLUMNS)
# Twice as fast as json.loads(), because it does not skip surrounding whitespace.
_decode = json.JSONDecoder().raw_decode
_ONLY_TEXT = frozenset({str})

Row = Sequence[Any]

_KEYS = ("message_id", "aggregate_type", "aggregate_id", "event_type")

# In characters. In practice max_allowed_packet is at least a million bytes, and one JSON character
# takes at most four bytes of a statement.
_MAX_BATCH_LENGTH = 250_000

# json.dumps() would create an encoder on every call.
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def row_of(message: OutboxMessage) -> dict[str, Any]:
    """Return the column values for a message.

    Raises:
        RefusedByDatabaseError: A key, number, header or the payload cannot be stored unchanged.
    """
    row: dict[str, Any] = {
        "message_id": message.message_id,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "aggregate_version": message.aggregate_version,
        "event_index": message.event_index,
        "event_type": message.event_type,
        "event_version": message.event_version,
        "payload": _payload_text(message),
        "headers": _headers_text(message),
    }
    if not _is_trivially_valid(message):
        row |= {key: checked_key(message, key) for key in _KEYS}
        row |= {name: checked_number(message, name) for name in _BITS}
    return row


def message_of(values: Sequence[Any]) -> OutboxMessage:
    """Build a message from its nine columns, with exactly the stored payload bytes.

    Raises:
        ValueError: The values are invalid, because another program wrote them.
    """
    (
        message_id,
        aggregate_type,
        aggregate_id,
        aggregate_version,
        event_index,
        event_type,
        event_version,
        payload,
        headers,
    ) = values
    if not isinstance(payload, str):
        # SQLite does not enforce column types.
        raise ValueError(f"payload must be text, got {type(payload).__name__}")  # noqa: TRY004  # invalid data
    return OutboxMessage(
        message_id=message_id,
        aggregate_type=aggregate_type,
        aggregate_id=aggregate_id,
        aggregate_version=aggregate_version,
        event_index=event_index,
        event_type=event_type,
        event_version=event_version,
        payload=payload.encode(),
        headers=_headers_of(headers),
    )


def claimed_of(
    row: Row, *, claim_token: str, claimed_at: float, deadline: float, taken_over: bool
) -> ClaimedMessage:
    """Build a claimed message from a row of ``CLAIMED_COLUMNS`` followed by its age in seconds.

    Raises:
        ValueError: The row is unreadable.
    """
    row_id, attempts, failures, *message, age = row
    return ClaimedMessage(
        id=row_id,
        message=message_of(message),
        claim_token=claim_token,
        deadline=deadline,
        attempts=attempts,
        failures=failures,
        taken_over=taken_over,
        stored_at=None if age is None else claimed_at - age,
    )


def entry_of(row: Row) -> OutboxEntry:
    """Build an entry from a row of ``ENTRY_COLUMNS``, even if its message is unreadable."""
    row_id, attempts, failures, *values = row[:_CLAIMED_COLUMN_COUNT]
    try:
        message = message_of(values)
    except ValueError:
        placeholder = ERASED if values[-1] == ERASED else _UNREADABLE
        message = message_of([*values[:-2], placeholder, "{}"])
    status, due_at, last_error, created_at, sent_at, receipt = row[_CLAIMED_COLUMN_COUNT:]
    return OutboxEntry(
        id=row_id,
        message=message,
        status=OutboxStatus(status),
        attempts=attempts,
        failures=failures,
        last_error=last_error,
        created_at=utc(created_at),
        due_at=max(utc(due_at), utc(created_at)),  # an earlier time only sets the order of claims
        sent_at=None if sent_at is None or utc(sent_at) == UNCONFIRMED_AT else utc(sent_at),
        receipt=receipt,
    )


def fence_of(claimed: ClaimedMessage) -> dict[str, object]:
    """Return the row id and claim token that fence an update."""
    return {"id": claimed.id, "claim_token": claimed.claim_token}


def sent_row_of(claimed: ClaimedMessage, receipt: str) -> dict[str, object]:
    """Return the parameters that mark a claimed row as sent."""
    return {
        "id": claimed.id,
        "claim_token": claimed.claim_token,
        "receipt": truncated(receipt, MAX_RECEIPT_LENGTH),
    }


def failure_of(failed: FailedTry) -> dict[str, object]:
    """Return the parameters that record a failed attempt."""
    return fence_of(failed.claimed) | {
        "error": truncated(failed.error, MAX_ERROR_LENGTH),
        "counted": int(failed.counted),
    }


def as_json(value: object) -> str:
    """Encode a batch as a single JSON parameter."""
    return _encode(value)


def batches(values: Sequence[object]) -> Iterator[str]:
    """Encode values as JSON parameters, split if necessary to fit any server's packet size."""
    if not values:
        return
    text = as_json(values)
    if len(text) <= _MAX_BATCH_LENGTH or len(values) == 1:
        yield text
    else:
        half = len(values) // 2
        yield from batches(values[:half])
        yield from batches(values[half:])


def truncated(text: str, length: int) -> str:
    """Truncate text to ``length`` and replace characters that cannot be stored."""
    text = text[:length]
    if _UNSTORABLE.search(text) is None:
        return text
    return _UNSTORABLE.sub("\N{REPLACEMENT CHARACTER}", text)


def distinct_keys(values: Iterable[str]) -> list[str]:
    """Return the distinct values that are valid keys, in their original order."""
    return [value for value in dict.fromkeys(values) if _is_valid_key(value, MAX_KEY_LENGTH)]


def checked_token(claim_token: str) -> str:
    """Return the claim token if every database stores it unchanged.

    Raises:
        RefusedByDatabaseError: The token is invalid or reserved.
    """
    if claim_token == NO_TOKEN:
        raise RefusedByDatabaseError(f"claim token {NO_TOKEN!r} is reserved: use a different token")
    if not _is_valid_key(claim_token, MAX_TOKEN_LENGTH):
        raise _invalid_key("claim token", claim_token, MAX_TOKEN_LENGTH)
    return claim_token


def check_within_horizon(duration: dt.timedelta, horizon: dt.timedelta, name: str) -> None:
    """Check that a duration does not make a row due beyond the horizon.

    Raises:
        ValueError: It does. Maintenance would mistake that for a backward step of the clock.
    """
    if duration > horizon:
        raise ValueError(
            f"{name} must not exceed the store's horizon of {horizon}, got {duration}: increase "
            "the horizon"
        )


def checked_text(name: str, value: str) -> str:
    """Return a key if every database stores and compares it exactly.

    Raises:
        RefusedByDatabaseError: The key is invalid.
    """
    if _is_valid_key(value, MAX_KEY_LENGTH):
        return value
    raise _invalid_key(name, value, MAX_KEY_LENGTH)


def checked_key(message: OutboxMessage, key: str) -> str:
    """Return a key field of a message if every database stores and compares it exactly."""
    value: str = getattr(message, key)
    if not isinstance(value, str):
        raise RefusedByDatabaseError(
            f"{key}{_of_message(message)} must be a string, got {reprlib.repr(value)}"
        )
    if _is_valid_key(value, MAX_KEY_LENGTH):
        return value
    raise _invalid_key(key, value, MAX_KEY_LENGTH, _of_message(message))


def checked_number(message: OutboxMessage, name: str) -> int | None:
    """Return an integer field of a message if it fits its column."""
    value: object = getattr(message, name)
    if value is None and name == "aggregate_version":
        return None
    # On overflow SQLite stores a float, and non-strict MySQL and MariaDB clamp the value.
    limit = _LIMITS[name]
    if isinstance(value, bool) or not isinstance(value, int) or not -limit <= value < limit:
        raise RefusedByDatabaseError(
            f"{name}{_of_message(message)} must be a {_BITS[name]}-bit integer, got "
            f"{reprlib.repr(value)}"
        )
    return int(value)  # a subclass of int may override __str__


def _is_trivially_valid(message: OutboxMessage) -> bool:
    """Check the common case quickly. If this returns false, check each field separately."""
    keys = message.message_id, message.aggregate_type, message.aggregate_id, message.event_type
    try:
        text = "".join(keys)
    except TypeError:  # a key is not a string
        return False
    if not (text.isascii() and len(text) <= MAX_KEY_LENGTH and all(keys)):
        return False
    version, index = message.aggregate_version, message.event_index
    return (
        not (" " in text or "\0" in text)
        and type(index) is type(message.event_version) is int
        and 0 <= index < _INT32_LIMIT
        and 0 <= message.event_version < _INT32_LIMIT
        and (version is None or (type(version) is int and 0 <= version < _INT32_LIMIT))
    )


def _headers_text(message: OutboxMessage) -> str:
    if not message.headers:
        return "{}"
    if not isinstance(message.headers, Mapping):
        raise RefusedByDatabaseError(
            f"headers{_of_message(message)} must be a mapping of strings to strings, got "
            f"{reprlib.repr(message.headers)}"
        )
    for name, value in message.headers.items():
        if not (_is_storable(name) and _is_storable(value)):
            raise RefusedByDatabaseError(
                f"headers{_of_message(message)} must be strings without NUL or lone surrogates, "
                f"got {name!a:.60}: {value!a:.60}"
            )
    return json.dumps(dict(message.headers))


def _payload_text(message: OutboxMessage) -> str:
    try:
        return message.payload.decode()
    except UnicodeDecodeError as error:
        raise RefusedByDatabaseError(
            f"payload of message {message.message_id!r} is not UTF-8 text: {error}"
        ) from error


def _is_valid_key(key: str, max_length: int) -> bool:
    # MySQL and MariaDB ignore trailing spaces when they compare keys.
    fits = 1 <= len(key) <= max_length and key[-1] != " "
    return fits and (key.isascii() or _UNSTORABLE.search(key) is None) and "\0" not in key


def _invalid_key(name: str, value: str, max_length: int, where: str = "") -> RefusedByDatabaseError:
    return RefusedByDatabaseError(
        f"{name}{where} must have 1 to {max_length} characters and no NUL, lone surrogate or "
        f"trailing space, got {truncated(value, max_length)!r}"
    )


def _is_storable(text: object) -> bool:
    return isinstance(text, str) and not _UNSTORABLE.search(text)


def _of_message(message: OutboxMessage) -> str:
    return f" of message {truncated(str(message.message_id), MAX_KEY_LENGTH)!r}"


def _headers_of(text: str) -> dict[str, str]:
    if text == "{}":
        return {}
    try:
        headers, end = _decode(text)
        if end != len(text):
            headers = json.loads(text)
    except RecursionError as error:
        raise ValueError(str(error)) from error
    if not isinstance(headers, dict) or not _ONLY_TEXT.issuperset(map(type, headers.values())):
        raise ValueError(f"headers must be a JSON object of strings, got {text[:100]!r}")
    return headers


def utc(value: dt.datetime | str) -> dt.datetime:
    """Return a time that a driver has read, in UTC."""
    # SQLite returns text, MySQL and MariaDB naive values, PostgreSQL the session's time zone.
    instant = dt.datetime.fromisoformat(value) if isinstance(value, str) else value
    if instant.tzinfo is None:
        return instant.replace(tzinfo=dt.UTC)
    return instant.astimezone(dt.UTC)
