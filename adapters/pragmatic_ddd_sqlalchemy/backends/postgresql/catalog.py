"""Reads PostgreSQL's catalog."""

from collections.abc import Collection, Iterator
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import (
    ICatalog,
    partial_index_problems,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of

_SEQUENCE = sa.text("""
SELECT s.seqcache, s.seqincrement, s.seqcycle FROM pg_sequence AS s
WHERE s.seqrelid = CAST(pg_get_serial_sequence(:table, 'id') AS regclass)
""")
# An identity column needs no privilege on its sequence, so a restricted user may not read it.
_READABLE_SEQUENCE = sa.text("""
SELECT CAST(t.oid AS text) AS table_name, s.name AS sequence_name
FROM to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))) AS t (oid)
CROSS JOIN pg_get_serial_sequence(CAST(t.oid AS text), 'id') AS s (name)
WHERE has_sequence_privilege(s.name, 'SELECT') AND has_table_privilege(t.oid, 'SELECT')
""")
# The rows are read as of the statement's start, and the sequence later, so a concurrent insert
# cannot make it seem behind.
_IDS = "SELECT (SELECT max(id) FROM {table}), last_value + CAST(is_called AS int) FROM {sequence}"
_ADVANCE = "SELECT setval('{literal}', max(id)) FROM {table}"
_PERSISTENCE = sa.text("SELECT relpersistence FROM pg_class WHERE oid = CAST(:table AS regclass)")
_SERVER_ENCODING = sa.text("SHOW server_encoding")
_SCHEMA = sa.text("""
SELECT n.nspname FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.oid = to_regclass(quote_ident(:name))
""")
_INDEX_NAMES = """
SELECT t.relname, i.relname FROM pg_index AS x
JOIN pg_class AS t ON t.oid = x.indrelid JOIN pg_class AS i ON i.oid = x.indexrelid
WHERE t.relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))))
"""
# CREATE INDEX CONCURRENTLY is still building them, or has failed.
_INVALID_INDEXES = sa.text("""
SELECT i.relname FROM pg_index AS x JOIN pg_class AS i ON i.oid = x.indexrelid
WHERE NOT x.indisvalid AND x.indrelid = to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text))))
""")
# One row for each command that the role is granted, unless it bypasses row-level security.
# INSERT is left out, because a policy that rejects it causes an error.
_COMMANDS = sa.text("""
SELECT CAST(t.oid AS text) AS table_name, quote_ident(current_user) AS role_name,
    COALESCE(bool_or(p.polpermissive), false) AS has_policy,
    COALESCE(bool_or(p.polpermissive AND pg_get_expr(p.polqual, p.polrelid) = 'true')
        AND bool_and(p.polpermissive OR pg_get_expr(p.polqual, p.polrelid) = 'true'),
        false) AS covers_all_rows
FROM to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))) AS t (oid)
CROSS JOIN (VALUES ('SELECT', 'r'), ('UPDATE', 'w'), ('DELETE', 'd')) AS c (privilege, code)
LEFT JOIN pg_policy AS p ON p.polrelid = t.oid AND CAST(p.polcmd AS text) IN ('*', c.code)
    AND EXISTS (
        SELECT 1 FROM unnest(p.polroles) AS r (oid)
        WHERE CASE WHEN r.oid = 0 THEN true ELSE pg_has_role(r.oid, 'USAGE') END)
WHERE row_security_active(t.oid) AND has_table_privilege(t.oid, c.privilege)
GROUP BY t.oid, c.privilege
""")


class PostgreSqlCatalog(ICatalog):
    """Finds and validates the library's tables on PostgreSQL.

    The outbox has partial indexes, and takes its ids from a sequence.
    """

    min_server_version = "PostgreSQL 12 (AS MATERIALIZED)"
    index_names = _INDEX_NAMES

    def supports(self, dialect: sa.Dialect) -> bool:
        return (dialect.server_version_info or ()) >= (12,)

    def schema_in_use(self, connection: sa.Connection, table_name: str) -> str | None:
        schema = connection.scalar(_SCHEMA, {"name": table_name})
        return None if schema is None else str(schema)

    def outbox_problems(
        self, connection: sa.Connection, table: sa.Table, indexes: list[Any]
    ) -> Iterator[str]:
        yield from partial_index_problems(table, indexes, "postgresql_where", by_name=False)
        yield from _table_problems(connection, table)

    def encoding_problems(self, connection: sa.Connection) -> Iterator[str]:
        encoding = connection.execute(_SERVER_ENCODING).scalar_one()
        if encoding != "UTF8":
            yield f"the database encoding must be UTF8, not {encoding}"

    def invalid_indexes(self, table: sa.Table, connection: sa.Connection) -> Collection[str]:
        location = {"schema": schema_of(table, connection), "name": table.name}
        return connection.scalars(_INVALID_INDEXES, location).all()

    def hidden_rows(self, table: sa.Table, connection: sa.Connection) -> Problem | None:
        return _hidden_rows(table, connection)

    def lagging_sequence(self, table: sa.Table, connection: sa.Connection) -> Problem | None:
        return _lagging_sequence(table, connection)


def _hidden_rows(table: sa.Table, connection: sa.Connection) -> Problem | None:
    location = {"schema": schema_of(table, connection), "name": table.name}
    commands = connection.execute(_COMMANDS, location).all()
    if all(command.covers_all_rows for command in commands):
        return None
    name = commands[0].table_name
    role = commands[0].role_name
    has_policy = any(command.has_policy for command in commands)
    effect = "can hide rows" if has_policy else "hides all rows"
    return Problem(
        problem=f"for user {role}, row-level security {effect} of {name}",
        fix=f"ALTER TABLE {name} DISABLE ROW LEVEL SECURITY, or drop any restrictive policy and "
        f"CREATE POLICY all_rows ON {name} TO {role} USING (true)",
    )


def _lagging_sequence(table: sa.Table, connection: sa.Connection) -> Problem | None:
    location = {"schema": schema_of(table, connection), "name": table.name}
    names = connection.execute(_READABLE_SEQUENCE, location).one_or_none()
    if names is None:
        return None
    quoted = {"table": names.table_name, "sequence": names.sequence_name}
    query = sa.text(_IDS.format(**quoted).replace(":", r"\:"))
    highest_id, next_id = connection.execute(query).one()
    if highest_id is None or next_id > highest_id:
        return None
    literal = names.sequence_name.replace("'", "''")
    return Problem(
        problem=f"the sequence {names.sequence_name} is behind its table, as after a copy, so new "
        f"events would be reordered or rejected (next id {next_id}, highest id {highest_id})",
        fix=f"stop the writers, and run {_ADVANCE.format(literal=literal, **quoted)}",
    )


def _table_problems(connection: sa.Connection, table: sa.Table) -> Iterator[str]:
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
