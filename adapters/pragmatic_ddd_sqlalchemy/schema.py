"""Start-up validation of the live outbox table and the library's other tables.

A table that was created by hand, by an old migration or with different server defaults fails late
and silently: payloads are truncated, times are rounded, distinct keys compare equal, ids are
allocated in blocks, or claims lock the whole table.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.exc import NoSuchTableError

from pragmatic_ddd.application.arguments import check_type
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.connections.engine import check_sync_engine, read_only
from pragmatic_ddd_sqlalchemy.connections.limits import limits_of, server_problem
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.outbox_indexes import (
    BLOCKING,
    DUE,
    FAILED,
    GENERATED,
    GENERATED_KEYS,
    OUTBOX_DDL,
    UNSENT,
    index_name,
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

_NORMALIZATIONS = (
    (re.compile(r"::(character varying|\w+)(\[\])?"), ""),
    (re.compile(r"\b_utf8mb[34]\b|\\"), ""),
    (re.compile(r"= any\s*\(+array"), "in"),
    (re.compile(r"<> all\s*\(+array"), "not in"),
    (re.compile(r"!="), "<>"),
    (re.compile(r"""[\s()`"\[\]]"""), ""),
)

_CatalogCheck = Callable[[sa.Connection, sa.Table], Iterator[str]]

_SEQUENCE = sa.text("""
SELECT s.seqcache, s.seqincrement, s.seqcycle FROM pg_sequence AS s
WHERE s.seqrelid = CAST(pg_get_serial_sequence(:table, 'id') AS regclass)
""")
_PERSISTENCE = sa.text("SELECT relpersistence FROM pg_class WHERE oid = CAST(:table AS regclass)")
_SERVER_ENCODING = sa.text("SHOW server_encoding")

_MYSQL_ENGINE = sa.text("""
SELECT engine FROM information_schema.tables
WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
""")
# Without the aliases, MySQL returns the column names in upper case.
_MYSQL_COLUMNS = sa.text("""
SELECT column_name AS name, collation_name AS collation,
    generation_expression AS expression, extra AS extra
FROM information_schema.columns
WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
""")

_SQLITE_TABLE = sa.text("SELECT sql FROM sqlite_master WHERE type = 'table' AND name = :name")

AnyType = sa.types.TypeEngine[Any]

_MICROSECONDS = 6

_BY_AGGREGATE = ("aggregate_type", "aggregate_id", "id")
_PARTIAL_INDEXES: dict[str, tuple[tuple[str, ...], str]] = {
    "due": (("due_at", "id"), DUE),
    "unsent": (_BY_AGGREGATE, UNSENT),
    "hindered": (_BY_AGGREGATE, BLOCKING),
    "failed": (("id",), FAILED),
    "ended": (("sent_at",), "sent_at IS NOT NULL"),
}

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
        dialect = outbox_dialect(outbox_message, connection.dialect)
        if unsupported := server_problem(dialect, connection):
            return [Problem(unsupported, _CHANGE_SERVER)]
        problems = [Problem(text, _MIGRATE) for text in _problems(connection, table)]
        if table.info.get(DDL, OUTBOX_DDL) == OUTBOX_DDL:
            problems += [Problem(text, _CHANGE_SERVER) for text in _encoding_problems(connection)]
        return problems


def _encoding_problems(connection: sa.Connection) -> Iterator[str]:
    if connection.dialect.name == "postgresql":
        encoding = connection.execute(_SERVER_ENCODING).scalar_one()
        if encoding != "UTF8":
            yield f"the database encoding must be UTF8, not {encoding}"
    yield from limits_of(connection).problems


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
            for problem in _plain_table_problems(connection, table, live, key)
        )
        return
    yield from _column_problems(table, live, connection.dialect.name, "an outbox")
    yield from _key_problems(inspector, table)
    indexes = inspector.get_indexes(table.name, schema=table.schema)
    if connection.dialect.name in ("mysql", "mariadb"):
        yield from _generated_index_problems(table, indexes)
    else:
        yield from _partial_index_problems(table, indexes, connection.dialect.name)
    yield from _catalog_check(connection.dialect.name)(connection, table)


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
    connection: sa.Connection, table: sa.Table, live: Mapping[str, Reflected], key: list[str]
) -> Iterator[str]:
    """Check a table other than the outbox. Its primary key is what detects duplicates."""
    yield from _column_problems(table, live, connection.dialect.name, "a library")
    primary = sa.inspect(connection).get_pk_constraint(table.name, schema=table.schema)
    if set(primary["constrained_columns"]) != set(key):
        yield f"the primary key must be ({', '.join(key)})"
    if connection.dialect.name in ("mysql", "mariadb"):
        yield from _mysql_storage_problems(connection, table)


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
    table: sa.Table, live: Mapping[str, Reflected], dialect_name: str, owner: str
) -> Iterator[str]:
    for column in table.columns:
        found = live.get(column.name)
        if found is None:
            yield f"column {column.name} is missing"
            continue
        problem = _type_problem(column, found["type"], dialect_name)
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


def _partial_index_problems(
    table: sa.Table, indexes: list[Any], dialect_name: str
) -> Iterator[str]:
    for suffix, (columns, rows) in _PARTIAL_INDEXES.items():
        name = index_name(table, suffix)
        if not any(
            tuple(index["column_names"]) == columns
            and same_expression(
                str(index.get("dialect_options", {}).get(f"{dialect_name}_where", "")), rows
            )
            # SQLite statements name their index, because the planner would pick a larger one.
            and (dialect_name != "sqlite" or index["name"] == name)
            for index in indexes
        ):
            yield f"missing index {name} on ({', '.join(columns)}) WHERE {rows}"


def _generated_index_problems(table: sa.Table, indexes: list[Any]) -> Iterator[str]:
    live = {index["name"]: tuple(index["column_names"]) for index in indexes}
    by_value = {"ended": ("sent_at",), "message_id": ("message_id",)}
    for suffix, columns in {**GENERATED_KEYS, **by_value}.items():
        name = index_name(table, suffix)
        if live.get(name) != columns:
            yield f"missing index {name} on ({', '.join(columns)})"


def same_expression(one: str, other: str) -> bool:
    """Compare two SQL conditions, ignoring casts, identifier quotes, parentheses and spaces."""
    return _normalized(one) == _normalized(other)


def _normalized(expression: str) -> str:
    plain = expression.lower()
    for written, rewritten in _NORMALIZATIONS:
        plain = written.sub(rewritten, plain)
    return plain


def _catalog_check(dialect_name: str) -> _CatalogCheck:
    """Return the function that checks the system catalog of this database."""
    return {
        "postgresql": _postgresql_problems,
        "mysql": _mysql_problems,
        "mariadb": _mysql_problems,
        "sqlite": _sqlite_problems,
    }[dialect_name]


def _postgresql_problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
    # Not the dialect's quoting, which doubles percent signs for use in a statement's text.
    parts = [part.replace('"', '""') for part in (table.schema, table.name) if part]
    quoted = {"table": ".".join(f'"{part}"' for part in parts)}
    sequence = connection.execute(_SEQUENCE, quoted).one_or_none()
    if sequence is None:
        yield "id must be an identity column, or have a sequence that it owns"
    else:
        cache, increment, cycles = sequence
        if cache != 1:
            yield (
                f"the sequence of id must have CACHE 1, not {cache}: ids determine the event order"
            )
        if increment < 1 or cycles:
            yield "the sequence of id must be ascending and must not cycle"
    if connection.execute(_PERSISTENCE, quoted).scalar_one() not in ("p", b"p"):
        yield "the table must be logged and permanent, or a crash would lose its rows"


def _mysql_storage_problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
    where = {"schema": table.schema, "name": table.name}
    engine = connection.execute(_MYSQL_ENGINE, where).scalar_one()
    if engine != "InnoDB":
        yield f"the table must use InnoDB, not {engine}: the outbox requires transactions"
    for column in connection.execute(_MYSQL_COLUMNS, where).all():
        if column.name in table.columns and column.collation is not None:
            yield from _collation_problems(column.name, str(column.collation))


def _mysql_problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
    yield from _mysql_storage_problems(connection, table)
    where = {"schema": table.schema, "name": table.name}
    columns = {row.name: row for row in connection.execute(_MYSQL_COLUMNS, where)}
    for name, (kind, value) in GENERATED.items():
        live = columns.get(name)
        is_stored = live is not None and "STORED" in str(live.extra).upper()
        if live is None or not is_stored or not same_expression(str(live.expression), value):
            yield f"column {name} must be {kind} GENERATED ALWAYS AS ({value}) STORED"


def _collation_problems(name: str, collation: str) -> Iterator[str]:
    if not (collation.startswith("utf8mb4_") and collation.endswith("_bin")):
        yield (
            f"column {name} must use utf8mb4 with a binary collation such as utf8mb4_bin, not "
            f"{collation}"
        )


def _sqlite_problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
    sql = str(connection.execute(_SQLITE_TABLE, {"name": table.name}).scalar())
    if "AUTOINCREMENT" not in sql.upper():
        yield "id must be INTEGER PRIMARY KEY AUTOINCREMENT, so that ids are never reused"


def _type_problem(column: "sa.Column[Any]", live: AnyType, dialect_name: str) -> str | None:
    """Describe the problem with a live column's type, or return ``None`` if there is none."""
    if dialect_name == "sqlite" or _is_sufficient(column, live, dialect_name):
        return None
    wanted = column.type.compile(dialect=dialect_named(dialect_name))
    return f"column {column.name} is {live!r}, but must be {wanted}"


def _is_sufficient(column: "sa.Column[Any]", live: AnyType, dialect_name: str) -> bool:
    # Only the MySQL variants of the text types specify a length.
    wanted = column.type.dialect_impl(dialect_named("mysql"))
    if isinstance(wanted, sa.DateTime):
        if dialect_name == "postgresql":
            return isinstance(live, sa.DateTime) and live.timezone
        return isinstance(live, mysql.DATETIME) and live.fsp == _MICROSECONDS
    if isinstance(wanted, sa.Integer):
        large = isinstance(wanted, sa.BigInteger)
        return isinstance(live, sa.BigInteger if large else sa.Integer)
    if isinstance(wanted, mysql.LONGTEXT):
        return _is_unbounded_text(live, dialect_name)
    if not isinstance(live, sa.String) or isinstance(live, sa.CHAR):
        return False
    return live.length is None or live.length >= _length(wanted)


def _is_unbounded_text(live: AnyType, dialect_name: str) -> bool:
    if dialect_name == "postgresql":
        return isinstance(live, sa.String) and live.length is None
    return isinstance(live, mysql.LONGTEXT)


def _length(wanted: AnyType) -> int:
    return (isinstance(wanted, sa.String) and wanted.length) or 0
