"""Conversion of an aggregate id to primary key values.

An event's ``aggregate_id`` is always text, which PostgreSQL does not compare with an integer, and
which SQLAlchemy cannot bind as a UUID on SQLite.
"""

import uuid
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper


def identity_of(mapper: Mapper[Any], aggregate_id: object) -> object:
    """Like ``key_values``, but pass on the other forms of key that ``Session.get`` accepts."""
    is_other_form = isinstance(aggregate_id, dict | list | sa.Row)
    if is_other_form or hasattr(aggregate_id, "__composite_values__"):
        return aggregate_id
    return key_values(mapper, aggregate_id)


def key_values(mapper: Mapper[Any], aggregate_id: object) -> tuple[object, ...] | None:
    """Return the value of each primary key column, or ``None`` if no row can have this id.

    Raises:
        ValueError: The id has the wrong number of values.
    """
    given = aggregate_id if isinstance(aggregate_id, tuple) else (aggregate_id,)
    columns = mapper.primary_key
    if len(given) != len(columns):
        names = ", ".join(column.name for column in columns)
        raise ValueError(
            f"aggregate_id must have one value for each of {names}, got {aggregate_id!r}"
        )
    try:
        return tuple(map(key_value, columns, given))
    except ValueError:
        return None


def key_value(column: sa.ColumnElement[Any], value: object) -> object:
    """Convert text for an integer or UUID column, and return any other value unchanged.

    Raises:
        ValueError: The text is not an integer or a UUID, as the column requires.
    """
    if not isinstance(value, str):
        return value
    kind = column.type
    while isinstance(kind, sa.TypeDecorator) and not _converts_values(kind):
        kind = kind.impl_instance
    try:
        if isinstance(kind, sa.Integer):
            return int(value)
        if isinstance(kind, sa.Uuid):
            parsed = uuid.UUID(value)
            return parsed if kind.as_uuid else value
    except ValueError:
        raise ValueError(f"{value!r} is not a valid key for {column}, a {kind!r}") from None
    return value


def _converts_values(kind: sa.TypeDecorator[Any]) -> bool:
    """Return whether a custom type does its own conversion, and may therefore expect text."""
    return any(
        getattr(type(kind), name) is not getattr(sa.TypeDecorator, name)
        for name in ("process_bind_param", "bind_processor")
    )
