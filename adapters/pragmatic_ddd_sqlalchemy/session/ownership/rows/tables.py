"""The tables and key columns of mapped classes."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session

from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.loading import MAX_KEYS

Column = sa.Column[Any]
Key = tuple[Any, ...]


def by_mapper(states: Iterable[State]) -> dict[Mapper[Any], list[State]]:
    """Group objects by their class."""
    groups: dict[Mapper[Any], list[State]] = defaultdict(list)
    for state in states:
        groups[state.mapper].append(state)
    return groups


def connection_for(session: Session, mapper: Mapper[Any]) -> sa.Connection:
    """Return the connection on which a flush writes a class."""
    return session.connection(bind_arguments={"mapper": mapper, "clause": sa.update(mapper)})


def tables_of(mapper: Mapper[Any]) -> list[sa.Table]:
    """Return the tables of a class, starting with that of its base class."""
    mappers = [mapper] if mapper.concrete else reversed(list(mapper.iterate_to_root()))
    tables = dict.fromkeys(owner.local_table for owner in mappers)
    return [table for table in tables if isinstance(table, sa.Table)]


def key_columns(table: sa.Table, mapper: Mapper[Any]) -> list[Column]:
    """Return the columns of a table that hold an object's identity."""
    properties = map(mapper.get_property_by_column, mapper.primary_key)
    columns = [column for prop in properties for column in getattr(prop, "columns", ())]
    own = [column for column in columns if table.c.contains_column(column)]
    return own or list(table.primary_key)


def has_key(
    columns: Sequence[sa.ColumnElement[Any]], keys: Sequence[Key]
) -> sa.ColumnElement[bool]:
    """Return the condition that selects the rows with these keys."""
    if len(columns) == 1:
        return columns[0].in_([key[0] for key in keys])
    return sa.tuple_(*columns).in_(keys)


def in_batches(
    columns: Sequence[sa.ColumnElement[Any]], keys: Sequence[Key]
) -> Iterator[sa.ColumnElement[bool]]:
    """Yield conditions that together select the rows with these keys."""
    for start in range(0, len(keys), MAX_KEYS):
        yield has_key(columns, keys[start : start + MAX_KEYS])
