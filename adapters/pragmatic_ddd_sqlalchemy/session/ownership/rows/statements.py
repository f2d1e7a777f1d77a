"""Reads rows as they are stored, and writes them back."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

from pragmatic_ddd_sqlalchemy.backends.selection import user_tables_of
from pragmatic_ddd_sqlalchemy.session.ownership.rows.tables import (
    Column,
    Key,
    in_batches,
    key_columns,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.loading import UNCACHED

RowId = tuple[sa.Table, object]


@attrs.frozen(eq=False)
class Row:
    """A row with its primary key as objects have it, and its values as the database has them."""

    table: sa.Table
    key: Key
    values: Mapping[Column, object]

    @property
    def id(self) -> RowId:
        return self.table, self.key or repr(list(self.values.values()))

    def values_of(self, columns: Iterable[Column]) -> Key:
        return tuple(self.values[column] for column in columns)


def database_type(connection: sa.Connection, column: Column) -> sa.types.TypeEngine[Any]:
    """Return a column's type without the conversions of the application, such as hashing."""
    column_type = column.type.dialect_impl(connection.dialect)
    while isinstance(column_type, sa.TypeDecorator):
        column_type = column_type.impl_instance
    return column_type


def _stored_type(connection: sa.Connection, column: Column) -> sa.types.TypeEngine[Any]:
    return user_tables_of(connection.dialect).exact_type(database_type(connection, column))


def as_stored(connection: sa.Connection, columns: Iterable[Column]) -> list[sa.ColumnElement[Any]]:
    """Return columns that are read and compared without the conversions of the application."""
    return [sa.type_coerce(column, _stored_type(connection, column)) for column in columns]


def read_objects(
    connection: sa.Connection, table: sa.Table, states: Sequence[State]
) -> Iterator[tuple[State, Row]]:
    """Read and lock the rows that objects of one class have in a table."""
    columns = key_columns(table, states[0].mapper)
    keys = [cast("Key", state.identity) for state in states]
    found = {row.key: row for row in read_rows(connection, table, columns, keys)}
    for state, key in zip(states, keys, strict=True):
        # The database may have converted the key, such as "1" to 1.
        rows = [found[key]] if key in found else read_rows(connection, table, columns, [key])
        yield from ((state, row) for row in rows)


def read_rows(
    connection: sa.Connection,
    table: sa.Table,
    by: Sequence[sa.ColumnElement[Any]],
    keys: Iterable[Key],
) -> list[Row]:
    """Read the latest version of the rows that have one of the keys, and lock them."""
    columns = list(table.columns)
    stored = as_stored(connection, columns)
    # Both SQL's NULL and JSON's null are read as None.
    json_columns = [
        column
        for column, expression in zip(columns, stored, strict=True)
        if isinstance(expression.type, sa.JSON)
    ]
    # MySQL returns only six digits of a single-precision value, unless it is converted.
    stored = [
        sa.type_coerce(expression + sa.literal_column("0e0"), sa.Double)
        if isinstance(expression.type, sa.Float)
        else expression
        for expression in stored
    ]
    selected = [*table.primary_key, *stored, *(column.is_not(None) for column in json_columns)]
    query = sa.select(*(expression.label(None) for expression in selected)).with_for_update()
    start = len(table.primary_key)
    end = start + len(columns)
    rows = []
    for matches in in_batches(by, list(keys)):
        for result in connection.execute(query.where(matches), execution_options=UNCACHED):
            values = dict(zip(columns, result[start:end], strict=True))
            for column, has_value in zip(json_columns, result[end:], strict=True):
                if has_value and values[column] is None:
                    values[column] = sa.JSON.NULL
            rows.append(Row(table, tuple(result[:start]), values))
    return rows


def missing_rows(
    connection: sa.Connection, constraint: sa.ForeignKeyConstraint, rows: Sequence[Row]
) -> list[Row]:
    """Leave out the rows that have survived: they have moved, or SQLite ignores foreign keys."""
    columns = list(constraint.table.primary_key or constraint.columns)
    keys = {row.values_of(columns) for row in rows}
    found = read_rows(connection, constraint.table, as_stored(connection, columns), keys)
    present = {row.id for row in found}
    return [row for row in rows if row.id not in present]


class _InsertWithIdentity(sa.Insert):
    """An INSERT that may set a column that is ``GENERATED ALWAYS AS IDENTITY``."""

    inherit_cache = True


@compiles(_InsertWithIdentity)
def _compile_insert(insert: sa.Insert, compiler: SQLCompiler, **options: Any) -> str:  # noqa: ANN401  # as in SQLAlchemy
    text: str = compiler.visit_insert(insert, **options)  # type: ignore[no-untyped-call]  # in SQLAlchemy
    return text.replace(") VALUES (", ") OVERRIDING SYSTEM VALUE VALUES (", 1)


def insert_rows(
    connection: sa.Connection, rows: Sequence[Row], changed: Mapping[Column, object]
) -> None:
    """Insert rows of one table, with the application's values in the ``changed`` columns."""
    if not rows:
        return
    table = rows[0].table
    columns = [column for column in table.columns if column.computed is None]
    names = {column: f"saved_{number}" for number, column in enumerate(columns)}
    values = {
        column: sa.bindparam(
            name, type_=column.type if column in changed else _stored_type(connection, column)
        )
        for column, name in names.items()
    }
    is_generated = any(column.identity is not None and column.identity.always for column in columns)
    overrides = is_generated and connection.dialect.supports_identity_columns
    insert = _InsertWithIdentity(table) if overrides else sa.insert(table)
    parameters = [
        {name: changed.get(column, row.values[column]) for column, name in names.items()}
        for row in rows
    ]
    connection.execute(insert.values(values).inline(), parameters, execution_options=UNCACHED)


def restore_key(
    connection: sa.Connection, constraint: sa.ForeignKeyConstraint, rows: Sequence[Row]
) -> None:
    """Give rows their foreign key again, unless they have received another meanwhile."""
    table = constraint.table
    # Setting a column to itself keeps its ``onupdate`` from running.
    values: dict[Column, object] = {column: column for column in table.columns if column.onupdate}
    is_cleared = sa.or_(*(column.is_(None) for column in constraint.columns))
    for row in rows if table.primary_key else ():
        for column in constraint.columns:
            values[column] = sa.literal(row.values[column], _stored_type(connection, column))
        is_row = sa.tuple_(*table.primary_key).in_([row.key])
        statement = sa.update(table).where(is_row, is_cleared).values(values)
        connection.execute(statement, execution_options=UNCACHED)
