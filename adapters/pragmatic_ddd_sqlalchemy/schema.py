"""Start-up validation of the live outbox table and the library's other tables.

A table that was created by hand, by an old migration or with different server defaults fails late
and silently: payloads are truncated, times are rounded, distinct keys compare equal, ids are
allocated in blocks, or claims lock the whole table.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.exc import NoSuchTableError

from pragmatic_ddd.application.arguments import check_type
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import AnyType, ICatalog
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.connections.engine import check_sync_engine, read_only
from pragmatic_ddd_sqlalchemy.connections.limits import limits_of, server_problem
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.outbox_indexes import (
    OUTBOX_DDL,
)
from pragmatic_ddd_sqlalchemy.sql import schema_of
from pragmatic_ddd_sqlalchemy.tables import (
    BURST_DDL,
    DDL,
    DURABLE_DDL,
    RATE_LIMIT_DDL,
    READ_MODEL_DDL,
    dialect_named,
    outbox_message,
)

Reflected = Mapping[str, Any]

_MIGRATE = "migrate the table to the definition that `pragmatic-ddd schema` prints"
_CHANGE_SERVER = "change the URL or the server accordingly"
_WHEN_DEFINED = {
    RATE_LIMIT_DDL: "declaring the subscribers that have a rate_limit",
    BURST_DDL: "declaring the subscribers whose rate_limit has a burst",
    READ_MODEL_DDL: "declaring the read models",
    "id_segment_ddl": "id_segment_table(metadata)",
}
_BY_APPLICATION = "Application(..., metadata=metadata), not before"


def validate_schema(engine: sa.Engine, table: sa.Table = outbox_message) -> None:
    """Check that a live table meets the library's requirements. Changes nothing.

    Args:
        engine: An engine for the database that holds the table.
        table: A table from ``outbox_table``, ``outbox_archive_table``, ``inbox_table``,
            ``watermark_table``, ``event_places_table``, ``id_segment_table`` or ``durable_tables``.

    Raises:
        OutboxSchemaError: The table is missing or invalid. The error lists all problems.
        OutboxStoreError: The database could not be queried.
        ConfigurationError: The engine is async.
        TypeError: An argument has the wrong type.
    """
    check_sync_engine(engine)
    check_type("table", table, sa.Table)
    if problems := schema_problems(engine, table):
        raise OutboxSchemaError([found.problem for found in problems])


def schema_problems(engine: sa.Engine, table: sa.Table) -> list[Problem]:
    """Return the problems that ``validate_schema`` reports, each with its fix.

    Raises:
        OutboxSchemaError: The table is missing, or the database is not supported.
    """
    with translated(), read_only(engine).connect() as connection:
        if unsupported := server_problem(connection):
            return [Problem(unsupported, _CHANGE_SERVER)]
        problems = [Problem(text, _MIGRATE) for text in _problems(connection, table)]
        if table.info.get(DDL, OUTBOX_DDL) == OUTBOX_DDL:
            encodings = [
                *_catalog(connection).encoding_problems(connection),
                *limits_of(connection).problems,
            ]
            problems += [Problem(text, _CHANGE_SERVER) for text in encodings]
        return problems


def _problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
    statements = table.info.get(DDL, OUTBOX_DDL)
    key, defined_indexes = table.primary_key.columns.keys(), table.indexes
    schema = schema_of(table, connection)
    if schema != table.schema:  # reflection does not apply schema_translate_map
        columns_only = (sa.Column(one.name, one.type, nullable=one.nullable) for one in table.c)
        table = sa.Table(table.name, sa.MetaData(), *columns_only, schema=schema)
    inspector = sa.inspect(connection)
    try:
        columns = inspector.get_columns(table.name, schema=table.schema)
    except NoSuchTableError:
        raise _missing_table_error(table, statements) from None
    live = {column["name"]: dict(column) for column in columns}
    if statements == DURABLE_DDL:
        yield from _named_index_problems(inspector, table, defined_indexes)
    if statements != OUTBOX_DDL:
        yield from (
            f"table {table.fullname}: {problem}"
            for problem in _plain_table_problems(connection, inspector, table, live, key)
        )
        return
    yield from _column_problems(table, live, connection.dialect, "an outbox")
    yield from _key_problems(inspector, table)
    indexes = inspector.get_indexes(table.name, schema=table.schema)
    yield from _catalog(connection).outbox_problems(connection, table, indexes)


def _catalog(connection: sa.Connection) -> ICatalog:
    return backend_of(connection.dialect).catalog


def _missing_table_error(table: sa.Table, statements: str) -> OutboxSchemaError:
    fix = (
        "create it with metadata.create_all(engine) (with an async engine, in "
        "connection.run_sync), or with a migration "
        "(pragmatic_ddd_sqlalchemy.migrations.create_tables, alembic revision --autogenerate, or "
        f"the statements from {statements}()). The table must be in the metadata first, so call "
        f"create_all after {_WHEN_DEFINED.get(statements, _BY_APPLICATION)}"
    )
    error = OutboxSchemaError([f"table {table.fullname} does not exist: {fix}"])
    return error.with_fix(fix)


def _plain_table_problems(
    connection: sa.Connection,
    inspector: sa.Inspector,
    table: sa.Table,
    live: Mapping[str, Reflected],
    key: list[str],
) -> Iterator[str]:
    """Check a table other than the outbox. Its primary key is what detects duplicates."""
    yield from _column_problems(table, live, connection.dialect, "a library")
    primary = inspector.get_pk_constraint(table.name, schema=table.schema)
    if set(primary["constrained_columns"]) != set(key):
        yield f"the primary key must be ({', '.join(key)})"
    yield from _catalog(connection).storage_problems(connection, table)


def _named_index_problems(
    inspector: sa.Inspector, table: sa.Table, defined: set[sa.Index]
) -> Iterator[str]:
    live = {
        index["name"]: (index["column_names"], bool(index["unique"]))
        for index in inspector.get_indexes(table.name, schema=table.schema)
    }
    for index in sorted(defined, key=lambda one: str(one.name)):
        columns, kind = index.columns.keys(), "unique index" if index.unique else "index"
        if live.get(index.name) != (columns, index.unique):
            yield f"table {table.fullname}: missing {kind} {index.name} on ({', '.join(columns)})"


def _column_problems(
    table: sa.Table, live: Mapping[str, Reflected], dialect: sa.Dialect, owner: str
) -> Iterator[str]:
    for column in table.columns:
        found = live.get(column.name)
        if found is None:
            yield f"column {column.name} is missing"
            continue
        problem = _type_problem(column, found["type"], dialect)
        if problem:
            yield problem
        if column.nullable and not found["nullable"]:
            yield f"column {column.name} must be nullable"
    for name, found in live.items():
        has_value = found["nullable"] or found["default"] or found.get("computed")
        if name not in table.columns and not has_value:
            yield f"column {name} is not {owner} column, so it must be nullable or have a default"


def _key_problems(inspector: sa.Inspector, table: sa.Table) -> Iterator[str]:
    primary = inspector.get_pk_constraint(table.name, schema=table.schema)
    if primary["constrained_columns"] != ["id"]:
        yield "the primary key must be id alone"
    unique = [
        found["column_names"]
        for found in (
            *inspector.get_unique_constraints(table.name, schema=table.schema),
            *(
                index
                for index in inspector.get_indexes(table.name, schema=table.schema)
                if index["unique"]
            ),
        )
    ]
    if ["message_id"] not in unique:
        yield "message_id must be unique, so that a message is stored only once"


def _type_problem(column: "sa.Column[Any]", live: AnyType, dialect: sa.Dialect) -> str | None:
    """Describe the problem with a live column's type, or return ``None`` if there is none."""
    catalog = backend_of(dialect).catalog
    if not catalog.enforces_types or _is_sufficient(column, live, catalog):
        return None
    wanted = column.type.compile(dialect=dialect_named(dialect.name))
    return f"column {column.name} is {live!r}, but must be {wanted}"


def _is_sufficient(column: "sa.Column[Any]", live: AnyType, catalog: ICatalog) -> bool:
    # Only the MySQL variants of the text types specify a length.
    wanted = column.type.dialect_impl(dialect_named("mysql"))
    if isinstance(wanted, sa.DateTime):
        return catalog.is_exact_time(live)
    if isinstance(wanted, sa.Integer):
        large = isinstance(wanted, sa.BigInteger)
        return isinstance(live, sa.BigInteger if large else sa.Integer)
    if isinstance(wanted, mysql.LONGTEXT):
        return catalog.is_unbounded_text(live)
    if not isinstance(live, sa.String) or isinstance(live, sa.CHAR):
        return False
    return live.length is None or live.length >= _length(wanted)


def _length(wanted: AnyType) -> int:
    return (isinstance(wanted, sa.String) and wanted.length) or 0
