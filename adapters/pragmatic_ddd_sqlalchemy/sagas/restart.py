"""Gives the row of a completed saga the state of a new instance.

The row is updated, not replaced. Other tables may refer to it, and its version must keep growing,
because that orders the events of the new run after those of the earlier one.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import MANYTOONE, Mapper, Session, attributes, object_mapper, with_parent

from pragmatic_ddd.domain import Saga
from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.session.structure.children import Relationship, is_content


@contextlib.contextmanager
def with_fresh_state(session: Session, saga: Saga) -> Iterator[None]:
    """Reset a stored saga for the block, which calls its starting method."""
    mapper = object_mapper(saga)
    fresh = type(saga).for_key(saga.id)
    columns = _state_columns(mapper)
    _remove_children(session, saga)
    with session.no_autoflush:  # required columns are empty until the method has run
        _reset_relationships(saga, fresh)
        for name in columns:
            _overwrite(saga, name, getattr(fresh, name))
        for composite in mapper.composites:
            vars(saga).pop(composite.key, None)  # it is rebuilt from its columns
        yield
        connection = session.connection(bind_arguments={"mapper": mapper})
        for name, column in columns.items():
            if getattr(saga, name) is None:
                _overwrite(saga, name, _value_if_unset(connection, column))


def _state_columns(mapper: Mapper[Any]) -> dict[str, sa.Column[Any]]:
    columns = {}
    for attribute in mapper.column_attrs:
        column = attribute.columns[0]
        if not isinstance(column, sa.Column) or column in set(mapper.primary_key):
            continue
        is_managed = column is mapper.version_id_col or column is mapper.polymorphic_on
        if not (is_managed or column.primary_key or column.computed or column.identity):
            columns[attribute.key] = column
    return columns


def _remove_children(session: Session, saga: Saga) -> None:
    """Delete or unlink the rows that refer to the saga, as deleting it would."""
    relationships = object_mapper(saga).relationships
    for relationship in filter(is_content, relationships):
        if relationship.direction is not MANYTOONE:
            _empty(session, saga, relationship)
    session.flush()  # the children of the new run may have the same unique keys
    if relationships:
        session.expire(saga, relationships.keys())


def _empty(session: Session, saga: Saga, relationship: Relationship) -> None:
    if relationship.lazy in ("dynamic", "write_only"):
        query = sa.select(relationship.mapper).where(
            with_parent(saga, relationship.class_attribute)
        )
        children = session.scalars(query).unique().all()
        for child in children:
            getattr(saga, relationship.key).remove(child)
    else:
        history = attributes.get_history(saga, relationship.key)
        children = [child for child in history.sum() if child is not None]
        if children:
            delattr(saga, relationship.key)
    if relationship.cascade.delete:
        for child in children:
            session.delete(child)


def _reset_relationships(saga: Saga, fresh: Saga) -> None:
    for relationship in filter(is_content, object_mapper(saga).relationships):
        initial = vars(fresh).get(relationship.key)  # a constructor may create children
        if initial or relationship.direction is MANYTOONE:
            setattr(saga, relationship.key, initial)


def _overwrite(saga: Saga, name: str, value: object) -> None:
    """Set a column without calling its validators, which need not accept an empty value."""
    attributes.set_committed_value(saga, name, value)
    attributes.flag_modified(saga, name)


def _value_if_unset(connection: sa.Connection, column: sa.Column[Any]) -> object:
    """Return what an INSERT would store for a column that has no value."""
    default = column.default
    if isinstance(default, sa.ColumnDefault) and not default.is_callable:
        return default.arg
    # The declared text is DDL, which need not be an expression, so the database is asked instead.
    is_declared = isinstance(column.server_default, sa.DefaultClause)
    if is_declared or (column.server_default is not None and column.nullable):
        user_columns = columns_of(connection.dialect)
        return sa.literal_column(user_columns.server_default(column, connection))
    # A required column was filled by a trigger or a listener, which an UPDATE does not run.
    return sa.null() if column.nullable else column
