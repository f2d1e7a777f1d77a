"""Rows of the outbox as messages; messages, and what became of them, as rows.

What a row holds: the same limits on every database, and what becomes of text beyond them.

What would be cut, rounded, converted or taken for another one by some database is refused by
the same rule on all of them, with its name and before anything is sent. Texts for people only
are shortened instead.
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
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.tables import LONGEST_ERROR, LONGEST_KEY, LONGEST_TOKEN

# NUL cannot be stored in PostgreSQL, half of a surrogate pair cannot be encoded anywhere.
_UNSTORABLE = re.compile("[\0\ud800-\udfff]")
# No row has this token, so that it may be compared with any. Not empty: MariaDB may be set to take
# an empty text for NULL, which every row without an owner has.
NOBODY = "nobody"
BITS = {"aggregate_version": 64, "event_index": 32, "event_version": 32}


_PLAIN_NUMBERS = 1 << 31
_LIMITS = {name: 1 << (bits - 1) for name, bits in BITS.items()}


def shortened(text: str, length: int) -> str:
    """Return as much of a text as a column takes, without what no column can hold."""
    text = text[:length]
    if _UNSTORABLE.search(text) is None:
        return text
    return _UNSTORABLE.sub("\N{REPLACEMENT CHARACTER}", text)


def unique(values: Iterable[str]) -> list[str]:
    """Return text without what appears again, and without what no row can hold."""
    return [value for value in dict.fromkeys(values) if _is_keepable(value, LONGEST_KEY)]


def checked_token(claim_token: str) -> str:
    """Return a claim token that every database keeps as it is.

    Raises:
        RefusedByDatabaseError: It would be cut, or is the same as another one.
    """
    if claim_token == NOBODY:
        raise RefusedByDatabaseError(f"claim token {NOBODY!r}: it says that a row has no owner")
    if not _is_keepable(claim_token, LONGEST_TOKEN):
        raise _refused_text("claim token", claim_token, LONGEST_TOKEN)
    return claim_token


def check_within_horizon(duration: dt.timedelta, horizon: dt.timedelta, name: str) -> None:
    """Check that nothing becomes due later than rows are looked for.

    Raises:
        ValueError: It would, and be taken for a row that a clock has stranded.
    """
    if duration > horizon:
        raise ValueError(f"{name} is {duration}, the store's horizon {horizon}: raise the horizon")


def checked_text(name: str, value: str) -> str:
    """Return text that is a key, if no database changes it or takes it for another one.

    Raises:
        RefusedByDatabaseError: One does.
    """
    if _is_keepable(value, LONGEST_KEY):
        return value
    raise _refused_text(name, value, LONGEST_KEY)


def fits_at_a_glance(message: OutboxMessage) -> bool:
    """Say whether its keys and numbers are plain and short; where not, each is to be checked."""
    keys = message.message_id, message.aggregate_type, message.aggregate_id, message.event_type
    try:
        text = "".join(keys)
    except TypeError:  # one is no text
        return False
    if not (text.isascii() and len(text) <= LONGEST_KEY and all(keys)):
        return False
    version, index = message.aggregate_version, message.event_index
    return (
        not (" " in text or "\0" in text)
        and type(index) is type(message.event_version) is int
        and 0 <= index < _PLAIN_NUMBERS
        and 0 <= message.event_version < _PLAIN_NUMBERS
        and (version is None or (type(version) is int and 0 <= version < _PLAIN_NUMBERS))
    )


def checked_key(message: OutboxMessage, key: str) -> str:
    """Return one of a message's keys, if no database changes it or takes it for another one."""
    value: str = getattr(message, key)
    if not isinstance(value, str):
        raise RefusedByDatabaseError(f"{key} {reprlib.repr(value)}{_of(message)}: text")
    if _is_keepable(value, LONGEST_KEY):
        return value
    raise _refused_text(key, value, LONGEST_KEY, _of(message))


def checked_number(message: OutboxMessage, name: str) -> int | None:
    """Return one of a message's numbers, if its column has the bits."""
    value: object = getattr(message, name)
    if value is None and name == "aggregate_version":
        return None
    # SQLite would make a float of it, MySQL and MariaDB (not strict) the largest that they have.
    limit = _LIMITS[name]
    if isinstance(value, bool) or not isinstance(value, int) or not -limit <= value < limit:
        raise RefusedByDatabaseError(
            f"{name} {reprlib.repr(value)}{_of(message)}: a whole number of {BITS[name]} bits"
        )
    return int(value)  # one of a class of its own may call itself otherwise


def headers_text(message: OutboxMessage) -> str:
    """Return a message's headers as JSON, if they are text."""
    if not message.headers:
        return "{}"
    if not isinstance(message.headers, Mapping):
        raise RefusedByDatabaseError(
            f"headers {reprlib.repr(message.headers)}{_of(message)}: a mapping of text to text"
        )
    for name, value in message.headers.items():
        if not (_is_storable(name) and _is_storable(value)):
            raise RefusedByDatabaseError(
                f"header {name!a:.60} of {value!a:.60}{_of(message)}: "
                "text without NUL and half surrogates"
            )
    return json.dumps(dict(message.headers))


def payload_text(message: OutboxMessage) -> str:
    """Return a message's payload as text, if it is UTF-8."""
    try:
        return message.payload.decode()
    except UnicodeDecodeError as error:
        raise RefusedByDatabaseError(
            f"payload of message {message.message_id!r} is not UTF-8 text: {error}"
        ) from error


def _is_keepable(key: str, longest: int) -> bool:
    # MySQL and MariaDB take "x" and "x " for the same key.
    is_fitting = 1 <= len(key) <= longest and key[-1] != " "
    return is_fitting and (key.isascii() or _UNSTORABLE.search(key) is None) and "\0" not in key


def _refused_text(name: str, value: str, longest: int, where: str = "") -> RefusedByDatabaseError:
    return RefusedByDatabaseError(
        f"{name} {shortened(value, longest)!r}{where}: 1 to {longest} characters, "
        "without NUL, half surrogates and a space at the end"
    )


def _is_storable(text: object) -> bool:
    return isinstance(text, str) and not _UNSTORABLE.search(text)


def _of(message: OutboxMessage) -> str:
    return f" of message {shortened(str(message.message_id), LONGEST_KEY)!r}"


# What is read of a row, in this order: rows are unpacked, which is three times as fast as
# asking them for each column by name.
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
# What people see in the place of a payload that is none.
_UNREADABLE = '"(cannot be read)"'
_CLAIMED = len(CLAIMED_COLUMNS)
# Does not look for blanks around the value: twice as fast as loads().
_decode = json.JSONDecoder().raw_decode
_ONLY_TEXT = frozenset({str})

Row = Sequence[Any]

_KEYS = ("message_id", "aggregate_type", "aggregate_id", "event_type")

# The smallest packet that MySQL servers are set to is a million bytes, and a character of JSON
# becomes four bytes of a statement at most.
_LONGEST_BATCH = 250_000


# Made once: dumps() would make one for each call.
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def as_json(value: object) -> str:
    """Return a batch as one parameter."""
    return _encode(value)


def batches(values: Sequence[object]) -> Iterator[str]:
    """Yield values as parameters, nearly always one, each of a size that every server takes."""
    if not values:
        return
    text = as_json(values)
    if len(text) <= _LONGEST_BATCH or len(values) == 1:
        yield text
    else:
        half = len(values) // 2
        yield from batches(values[:half])
        yield from batches(values[half:])


def row_of(message: OutboxMessage) -> dict[str, Any]:
    """Return the columns that a message fills.

    Raises:
        RefusedByDatabaseError: A key is too long, a number too large, a header no text, or
            there is text that cannot be stored.
    """
    row: dict[str, Any] = {
        "message_id": message.message_id,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "aggregate_version": message.aggregate_version,
        "event_index": message.event_index,
        "event_type": message.event_type,
        "event_version": message.event_version,
        "payload": payload_text(message),
        "headers": headers_text(message),
    }
    if not fits_at_a_glance(message):
        row |= {key: checked_key(message, key) for key in _KEYS}
        row |= {name: checked_number(message, name) for name in BITS}
    return row


def fence_of(claimed: ClaimedMessage) -> dict[str, object]:
    """Return what a result names: its row, and the token without which it changes nothing."""
    return {"id": claimed.id, "claim_token": claimed.claim_token}


def failure_of(failed: FailedTry) -> dict[str, object]:
    """Return a result that is a failure."""
    return fence_of(failed.claimed) | {
        "error": shortened(failed.error, LONGEST_ERROR),
        "counted": int(failed.counted),
    }


def message_of(values: Sequence[Any]) -> OutboxMessage:
    """Return the message that nine columns hold, with exactly the bytes that were stored.

    Raises:
        ValueError: Somebody else has written them: that is no message.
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
        # SQLite keeps whatever it is given.
        raise ValueError(f"payload is {type(payload).__name__}")  # noqa: TRY004  # of the row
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


def claimed_of(row: Row, *, claim_token: str, deadline: float, taken_over: bool) -> ClaimedMessage:
    """Return a row of ``CLAIMED_COLUMNS`` as its new holder sees it.

    Raises:
        ValueError: It cannot be read.
    """
    row_id, attempts, failures, *message = row
    return ClaimedMessage(
        id=row_id,
        message=message_of(message),
        claim_token=claim_token,
        deadline=deadline,
        attempts=attempts,
        failures=failures,
        taken_over=taken_over,
    )


def entry_of(row: Row) -> OutboxEntry:
    """Return a row of ``ENTRY_COLUMNS`` as people see it, also one that cannot be read."""
    row_id, attempts, failures, *values = row[:_CLAIMED]
    try:
        message = message_of(values)
    except ValueError:
        message = message_of([*values[:-2], _UNREADABLE, "{}"])
    status, due_at, last_error, created_at, sent_at, receipt = row[_CLAIMED:]
    return OutboxEntry(
        id=row_id,
        message=message,
        status=OutboxStatus(status),
        attempts=attempts,
        failures=failures,
        last_error=last_error,
        created_at=_utc(created_at),
        due_at=_utc(due_at),
        sent_at=None if sent_at is None else _utc(sent_at),
        receipt=receipt,
    )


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
        raise ValueError(f"headers {text[:100]!r}: a JSON object of strings")
    return headers


def _utc(value: dt.datetime | str) -> dt.datetime:
    # SQLite has text; MySQL and MariaDB have no zone; PostgreSQL has that of the session.
    instant = dt.datetime.fromisoformat(value) if isinstance(value, str) else value
    if instant.tzinfo is None:
        return instant.replace(tzinfo=dt.UTC)
    return instant.astimezone(dt.UTC)
