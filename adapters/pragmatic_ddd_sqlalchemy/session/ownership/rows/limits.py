"""The limits of what is read only because the program might still need a deleted object."""

import contextlib
from collections.abc import Collection, Iterator, Sequence
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, aliased

from pragmatic_ddd_sqlalchemy.session.ownership.rows.statements import database_type
from pragmatic_ddd_sqlalchemy.session.ownership.rows.tables import (
    Column,
    Key,
    by_mapper,
    connection_for,
    in_batches,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    holds_children,
    is_content,
)
from pragmatic_ddd_sqlalchemy.session.structure.loading import LOADED_STRATEGIES, UNCACHED

MAX_ROWS = 5000  # for each foreign key, in one flush
MAX_MEBIBYTES = 32  # in one transaction
_ROW_BYTES = 1024  # about what Python needs for a row without long values


class CopyError(Exception):
    """Some rows cannot be copied. The message says why."""


@attrs.define(eq=False)
class MemoryBudget:
    """The memory that the copies of one transaction may still take."""

    _remaining_bytes: int = MAX_MEBIBYTES * 2**20

    def reserve(
        self,
        connection: sa.Connection,
        table: sa.Table,
        conditions: Iterator[sa.ColumnElement[bool]],
        max_rows: int,
    ) -> int:
        """Lock and measure some rows without reading their values, and return their number.

        Raises:
            CopyError: They exceed a limit.
        """
        lengths = [length for column in table.columns for length in _length(connection, column)]
        query = sa.select(sa.literal_column(str(_ROW_BYTES), sa.Integer), *lengths).select_from(
            table
        )
        query = query.limit(max_rows + 1).with_for_update()
        sizes: list[int] = []
        for matches in conditions:
            sizes += map(sum, connection.execute(query.where(matches), execution_options=UNCACHED))
            if len(sizes) > max_rows:
                raise CopyError(f"more than {MAX_ROWS} rows of {table.name} were affected")
        if sum(sizes) > self._remaining_bytes:
            raise CopyError(
                f"the deleted rows exceed {MAX_MEBIBYTES} MiB with those of {table.name}"
            )
        self._remaining_bytes -= sum(sizes)
        return len(sizes)


def _length(connection: sa.Connection, column: Column) -> Iterator[sa.ColumnElement[int]]:
    """Yield the length of a column's value, if it can be long."""
    column_type = database_type(connection, column)
    if isinstance(column_type, sa.String | sa.JSON | sa.ARRAY):
        yield sa.func.coalesce(sa.func.length(sa.cast(column, sa.Text)), 0)
    with contextlib.suppress(NotImplementedError):  # a type need not name its Python type
        if column_type.python_type is bytes:  # the binary types have no public base class
            yield sa.func.coalesce(sa.func.length(column), 0)


def too_large_to_load(session: Session, roots: Collection[State]) -> set[State]:
    """Return the roots with very many children that a deletion would leave to the database."""
    found = set()
    for mapper, states in by_mapper(roots).items():
        columns = mapper.primary_key
        keys = [cast("Key", state.identity) for state in states]
        for path in _passive_paths(mapper, ()):
            query = sa.select(*columns).select_from(mapper)
            parent: object = mapper.class_
            for relationship in path:
                child = aliased(relationship.entity, flat=True)
                query = query.join(child, getattr(parent, relationship.key))
                parent = child
            query = query.group_by(*columns).having(sa.func.count() > MAX_ROWS)
            connection = connection_for(session, mapper)
            for matches in in_batches(columns, keys):
                rows = connection.execute(query.where(matches), execution_options=UNCACHED)
                large_keys = set(map(tuple, rows))
                found |= {state for state in states if state.identity in large_keys}
    return found


def _passive_paths(
    parent: Mapper[Any], path: Sequence[Relationship]
) -> Iterator[Sequence[Relationship]]:
    """Yield the paths to the lists that ``load_whole`` loads, although a deletion does not."""
    for relationship in filter(is_content, parent.relationships):
        if relationship.lazy in LOADED_STRATEGIES and relationship not in path:
            if relationship.passive_deletes:
                yield (*path, relationship)
            if holds_children(relationship):
                yield from _passive_paths(relationship.mapper, (*path, relationship))
