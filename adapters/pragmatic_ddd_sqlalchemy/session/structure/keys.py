"""Conversion of an aggregate id to primary key values.

An event's ``aggregate_id`` is always text, which PostgreSQL does not compare with an integer, and
which SQLAlchemy cannot bind as a UUID on SQLite.

The user's own ``TypeDecorator`` receives the text unchanged. If it rejects the text, and ``id`` is
annotated as a value object with one field, it receives that object instead.
"""

import contextlib
import uuid
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session

from pragmatic_ddd._orm import id_columns, key_columns
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.entity import canonical_text, composite_key_of
from pragmatic_ddd.domain.typed_ids import (
    IdClass,
    column_id_class,
    field_names,
    id_class,
    id_class_of,
)
from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.primitives.key_types import is_uuid_text, plain_type_of
from pragmatic_ddd_sqlalchemy.session.structure.mapping_problems import check_found_by_id


def omitted_key_columns(aggregate: object, aggregate_id: str) -> list[str]:
    """Return the columns of a composite key whose values do not occur in a computed ``id``."""
    if id_columns(aggregate) or not (key := composite_key_of(aggregate)):
        return []
    return [
        column.name
        for column, value in zip(key_columns(aggregate), key, strict=True)
        if str(value) not in aggregate_id and canonical_text(value) not in aggregate_id
    ]


def identity_of(mapper: Mapper[Any], aggregate_id: object, session: Session) -> object:
    """Like ``key_values``, but pass on the other forms of key that ``Session.get`` accepts."""
    check_found_by_id(mapper)
    is_other_form = isinstance(aggregate_id, dict | list | sa.Row)
    if is_other_form or hasattr(aggregate_id, "__composite_values__"):
        return aggregate_id
    return key_values(mapper, aggregate_id, session)


def key_values(
    mapper: Mapper[Any], aggregate_id: object, session: Session
) -> tuple[object, ...] | None:
    """Return the value of each primary key column, or ``None`` if no row can have this id.

    Raises:
        ValueError: The id has the wrong number of values.
    """
    check_found_by_id(mapper)
    try:
        aggregate_id = _as_mapped(mapper, aggregate_id, session)
    except ValueError:
        return None
    given = aggregate_id if isinstance(aggregate_id, tuple) else (aggregate_id,)
    columns = mapper.primary_key
    if len(given) != len(columns):
        names = ", ".join(column.name for column in columns)
        raise ValueError(
            f"aggregate_id must have one value for each of {names}, got {short_repr(aggregate_id)}"
        )
    try:
        return tuple(
            key_value(column, value, session) for column, value in zip(columns, given, strict=True)
        )
    except ValueError:
        return None


def _as_mapped(mapper: Mapper[Any], aggregate_id: object, session: Session) -> object:
    """Convert a value object or its text for a composite, or for the user's own column type."""
    column = mapper.primary_key[0]
    if type(aggregate_id) is str:
        described = id_class_of(mapper.class_)
        if described is None or described.field is None or column_id_class(column):
            return aggregate_id
        if "id" in mapper.composites:
            return described.parse(aggregate_id)
        dialect = session.get_bind(mapper=mapper, clause=sa.select(column)).dialect
        accepts_text = _can_bind(column, aggregate_id, dialect)
        return aggregate_id if accepts_text else described.parse(aggregate_id)
    if len(mapper.primary_key) == 1 or "id" not in mapper.composites:
        return aggregate_id
    values: Any = [getattr(aggregate_id, name) for name in field_names(type(aggregate_id))]
    if hasattr(aggregate_id, "__composite_values__"):
        values = aggregate_id.__composite_values__()
    if not values:
        return aggregate_id
    # The fields need not be in the order of the primary key.
    keys = [attribute.key for attribute in mapper.composites["id"].props]
    by_key = dict(zip(keys, values, strict=False))
    wanted = [mapper.get_property_by_column(part).key for part in mapper.primary_key]
    return tuple(by_key[key] for key in wanted if key in by_key)


def key_value(
    column: sa.ColumnElement[Any], value: object, session: Session | sa.Connection
) -> object:
    """Convert text or a typed id to what the column holds, and return any other value unchanged.

    Raises:
        ValueError: The text is not an integer or a UUID that the column can hold.
    """
    if type(value) is int:
        return value
    if type(value) is uuid.UUID:
        return str(value) if is_uuid_text(column.type) else value
    if described := column_id_class(column):
        return _typed_key(described, value)
    kind = plain_type_of(column.type)
    value_class: type = type(value)
    given = id_class(value_class)
    if given and given.field and type(kind).__module__.startswith("sqlalchemy."):
        value = given.unwrap(value)  # only a custom type can bind a value object
    return _from_text(column, kind, value, session) if isinstance(value, str) else value


def _from_text(
    column: sa.ColumnElement[Any], kind: object, value: str, session: Session | sa.Connection
) -> object:
    try:
        if isinstance(kind, sa.Integer):
            return _in_range(int(value), kind, column, session)
        if isinstance(kind, sa.Uuid):
            parsed = uuid.UUID(value)
            if is_uuid_text(kind):
                return _stored_uuid(column, value, str(parsed), session)
            return parsed if kind.as_uuid else value
    except ValueError:
        raise ValueError(
            f"{short_repr(value)} is not a valid key for {column}, a {kind!r}"
        ) from None
    return value


def _stored_uuid(
    column: sa.ColumnElement[Any], given: str, loaded: str, session: Session | sa.Connection
) -> str:
    """Return the form in which a UUID is loaded, unless a row holds the given capitals.

    A database without a UUID type stores the text as it is inserted, and may compare it by case.
    """
    if given == given.lower() or _dialect_of(session, column).supports_native_uuid:
        return loaded
    has_capitals = session.scalar(sa.select(sa.exists().where(column == given, column != loaded)))
    return given if has_capitals else loaded


def _dialect_of(session: Session | sa.Connection, column: sa.ColumnElement[Any]) -> sa.Dialect:
    if isinstance(session, sa.Connection):
        return session.dialect
    return session.get_bind(clause=sa.select(column)).dialect


def _typed_key(described: IdClass, value: object) -> object:
    """Return the id itself, under which the session's identity map has the row."""
    if type(value) is not str:
        return value
    identity = described.parse(value)
    plain = described.unwrap(identity)
    if isinstance(plain, int) and not _fits(plain, 64):
        raise ValueError(f"{short_repr(value)} is out of range for a key")
    return identity


def _in_range(
    number: int, kind: sa.Integer, column: sa.ColumnElement[Any], session: Session | sa.Connection
) -> int:
    """Raise ``ValueError`` for a number that the database would reject instead of not finding."""
    bits = 64 if isinstance(kind, sa.BigInteger) else 32
    bits = 16 if isinstance(kind, sa.SmallInteger) else bits
    if _fits(number, bits):
        return number
    dialect = _dialect_of(session, column)
    if columns_of(dialect).can_compare(number, kind.dialect_impl(dialect)):
        return number
    raise ValueError("out of range")


def _fits(number: int, bits: int) -> bool:
    return -(1 << bits - 1) <= number < 1 << bits - 1


def bindable_key(column: sa.ColumnElement[Any], key: object, dialect: sa.Dialect) -> object:
    """Convert text that a custom column type rejects to the UUID or integer that it accepts.

    Such a type rarely declares its ``python_type``. The result has the same text as ``key``.
    """
    if not isinstance(key, str) or _can_bind(column, key, dialect):
        return key
    for parse in (uuid.UUID, int):
        with contextlib.suppress(ValueError):
            parsed = parse(key)
            if str(parsed) == key and _can_bind(column, parsed, dialect):
                return parsed
    return key


def _can_bind(column: sa.ColumnElement[Any], value: object, dialect: sa.Dialect) -> bool:
    process = column.type.dialect_impl(dialect).bind_processor(dialect)
    try:
        if process is not None:
            process(value)
    except Exception:  # noqa: BLE001  # a custom type may raise anything
        return False
    return True
