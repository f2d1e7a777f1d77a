"""The DDL that brings the tables of any earlier format to the current one.

It depends only on what the database has, so it also continues an interrupted run. MySQL commits
each of these statements separately.
"""

from collections.abc import Iterator, Sequence
from typing import Self

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import (
    ADDED_DELIVERY_COLUMNS,
    ADDED_TIMER_COLUMNS,
    CANCELLATION_INDEXES,
    FIRST_TIMER_MESSAGE_INDEX,
    TIMER_MESSAGE_INDEX,
    UNQUEUED_INDEX,
    first_durable_tables,
)
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import GENERATED
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.tables import creation_ddl

Statement = sa.schema.ExecutableDDLElement

# By table name: what a table with rows may lack, because it was added to the first definition.
_ADDED_COLUMNS = {
    "durable_delivery": [*ADDED_DELIVERY_COLUMNS],
    "durable_subscription": ["is_job"],
    "durable_timer": [*ADDED_TIMER_COLUMNS],
}
_ADDED_INDEXES = {
    "durable_delivery": [UNQUEUED_INDEX],
    "durable_timer": [TIMER_MESSAGE_INDEX],
    "durable_cancellation": [*CANCELLATION_INDEXES],
}


@attrs.frozen
class _LiveTable:
    schema: str | None  # after schema_translate_map
    columns: set[str]
    indexes: set[str]
    is_empty: bool


@attrs.frozen
class LiveTables:
    """What the database has of some tables, by their names."""

    by_name: dict[str, _LiveTable]

    @classmethod
    def read(cls, connection: sa.Connection, tables: Sequence[sa.Table]) -> Self:
        """Reflect those of the tables that exist."""
        inspector = sa.inspect(connection)
        found = {}
        for table in tables:
            schema = schema_of(table, connection)
            if table.name not in inspector.get_table_names(schema):
                continue
            any_row = sa.select(sa.literal(1)).select_from(table).limit(1)
            found[table.name] = _LiveTable(
                schema=schema,
                columns={column["name"] for column in inspector.get_columns(table.name, schema)},
                indexes={str(index["name"]) for index in inspector.get_indexes(table.name, schema)},
                is_empty=connection.execute(any_row).first() is None,
            )
        return cls(found)

    @classmethod
    def assumed(cls, tables: Sequence[sa.Table]) -> Self:
        """Describe a database that has exactly these definitions."""
        found = {
            table.name: _LiveTable(
                schema=table.schema,
                columns=set(table.columns.keys()),
                indexes={str(index.name) for index in table.indexes},
                is_empty=False,
            )
            for table in tables
        }
        return cls(found)


def upgrade_statements(
    tables: Sequence[sa.Table], live: LiveTables, dialect: sa.Dialect
) -> Iterator[Statement]:
    """Yield the statements that create or change the tables. There are none if all are current."""
    for table in tables:
        found = live.by_name.get(table.name)
        if found is None:
            yield from creation_ddl(table, dialect)
            continue
        for name in _ADDED_COLUMNS.get(table.name, ()):
            if name not in found.columns:
                yield _add_column(table.c[name], found.schema, dialect)
        yield from _missing_indexes(table, found, dialect)
        if table.name == "durable_timer" and FIRST_TIMER_MESSAGE_INDEX in found.indexes:
            first = first_durable_tables(sa.MetaData(schema=table.schema)).timers
            [index] = [index for index in first.indexes if index.name == FIRST_TIMER_MESSAGE_INDEX]
            yield sa.schema.DropIndex(index)


def _add_column(column: sa.Column[object], schema: str | None, dialect: sa.Dialect) -> Statement:
    table = dialect.identifier_preparer.format_table(sa.table(column.table.name, schema=schema))
    definition = sa.schema.CreateColumn(column).compile(dialect=dialect)
    alter: Statement = sa.DDL(  # type: ignore[no-untyped-call]  # untyped in SQLAlchemy
        f"ALTER TABLE {table} ADD COLUMN {definition}"
    )
    return alter


def _missing_indexes(
    table: sa.Table, found: _LiveTable, dialect: sa.Dialect
) -> Iterator[Statement]:
    """Finish the creation of an empty table. One with rows gets only the indexes of the format.

    Its other indexes can have other names, or take so long to build that an operator must decide.
    """
    _create_table, *others = creation_ddl(table, dialect)
    for statement in others:
        if isinstance(statement, sa.schema.CreateIndex):
            name = str(statement.element.name)
            is_wanted = found.is_empty or name in _ADDED_INDEXES.get(table.name, ())
            if is_wanted and name not in found.indexes:
                yield statement
        elif found.is_empty and found.columns.isdisjoint(GENERATED):  # the outbox on MySQL
            yield statement
