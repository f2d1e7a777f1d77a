"""The identity of mapped entities whose primary key is not just ``id``.

The core does not import SQLAlchemy. It reads the public ``__mapper__`` attribute of a mapped class,
so these rules also hold in domain tests that create no outbox.
"""

import datetime as dt
import decimal
import enum
import hashlib
from typing import Any
from urllib.parse import quote

from pragmatic_ddd.domain.events import LONGEST_ID

# Key in Column.info: the column identifies a row, although no constraint says so.
UNIQUE = "pragmatic_ddd.unique"

_DIGEST_PREFIX = "sha256:"


def id_of(entity: object) -> object:
    """Return ``entity.id``, or the primary key of a mapped class without that attribute.

    A composite key is a tuple. A key that is not completely set is ``None``.
    """
    try:
        return entity.id  # type: ignore[attr-defined]
    except AttributeError:
        mapper = getattr(entity, "__mapper__", None)
        if mapper is None or hasattr(type(entity), "id"):
            raise
    key = tuple(mapper.primary_key_from_instance(entity))
    if any(value is None for value in key):
        return None
    return key if len(key) > 1 else key[0]


def composite_key_of(entity: object) -> tuple[object, ...]:
    """Return the values of a composite primary key; empty for any other entity."""
    mapper = getattr(entity, "__mapper__", None)
    if mapper is None or len(mapper.primary_key) == 1:
        return ()
    return tuple(mapper.primary_key_from_instance(entity))


def is_identified_by(entity: object, aggregate_id: str) -> bool:
    """Return whether an event with this ``aggregate_id`` may belong to the entity."""
    identity = id_of(entity)
    if identity is None:
        return False
    if isinstance(identity, tuple) and not hasattr(entity, "id"):
        return aggregate_id in map(str, identity)
    return str(identity) == aggregate_id


def message_key(aggregate: Any, aggregate_id: str) -> str:  # noqa: ANN401  # mapped or not
    """Return the id by which the aggregate's messages are ordered, partitioned and deduplicated.

    It is the event's ``aggregate_id``, unless that is only one part of a composite key.
    """
    key = composite_key_of(aggregate)
    if not key:
        return aggregate_id
    if hasattr(aggregate, "id"):
        mapper = aggregate.__mapper__
        if "id" in mapper.column_attrs:
            columns = mapper.column_attrs["id"].columns
            is_partial = not set(mapper.primary_key).isdisjoint(columns)
            is_partial = is_partial and not any(map(is_unique, columns))
        else:  # a property or a synonym
            is_partial = aggregate_id in map(str, key)
        if not is_partial:
            return aggregate_id
    text = "/".join(quote(_canonical(value), safe="") for value in key)
    if len(text) > LONGEST_ID:
        return _DIGEST_PREFIX + hashlib.sha256(text.encode()).hexdigest()
    return text


def is_part_of_key(aggregate_id: str, key_text: str) -> bool:
    """Return whether an event's ``aggregate_id`` is consistent with a ``message_key``."""
    return (
        aggregate_id == key_text
        or quote(aggregate_id, safe="") in key_text.split("/")
        or key_text.startswith(_DIGEST_PREFIX)
    )


def is_unique(column: Any) -> bool:  # noqa: ANN401  # any column expression of SQLAlchemy
    """Return whether a column is declared to identify a row on its own."""
    return bool(
        getattr(column, "unique", False)
        or getattr(column, "autoincrement", False) is True
        or getattr(column, "identity", None) is not None
        or getattr(column, "info", {}).get(UNIQUE)
    )


def _canonical(value: object) -> str:
    """Return the same text for a value as it was assigned and as the database returns it."""
    if isinstance(value, enum.Enum):
        return _canonical(value.value)
    if isinstance(value, dt.datetime):
        in_utc = value if value.utcoffset() is None else value.astimezone(dt.UTC)
        return in_utc.replace(tzinfo=None).isoformat()
    if isinstance(value, decimal.Decimal):
        text = f"{value:f}"
        return text.rstrip("0").rstrip(".") if "." in text else text
    if isinstance(value, bytes | bytearray | memoryview):
        return value.hex()
    return str(value)
