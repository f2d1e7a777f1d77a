"""The checks of ``doctor`` that read the database's catalog and settings, but no rows."""

import datetime as dt
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd.application.diagnosis import Problem, Severity, warning
from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import server_code
from pragmatic_ddd_sqlalchemy.backends.mysql.process_list import query_sessions
from pragmatic_ddd_sqlalchemy.backends.sqlite.unprepared import is_unprepared
from pragmatic_ddd_sqlalchemy.connections.engine import is_autocommit, is_in_memory
from pragmatic_ddd_sqlalchemy.errors import is_denied, is_read_only
from pragmatic_ddd_sqlalchemy.outbox_indexes import MYSQL, OUTBOX_DDL
from pragmatic_ddd_sqlalchemy.row_security import hidden_rows
from pragmatic_ddd_sqlalchemy.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.store.archives import ARCHIVE_ADVICE, describe_unused, find_archive
from pragmatic_ddd_sqlalchemy.tables import DDL, DURABLE_DDL

_MISSING_TABLE = frozenset({"42P01", "3F000", 1146})
_MAX_LISTED_TRANSACTIONS = 5
_REPLICA_WAIT_SECONDS = 3  # well below the timeouts after which the library ends its own commits

# EXPLAIN checks privileges without running the statement, its triggers or a sequence.
_PROBES = {
    "SELECT": "EXPLAIN SELECT * FROM {table} WHERE 1 = 0",
    "INSERT": "EXPLAIN INSERT INTO {table} ({columns}) VALUES ({nulls})",
    "UPDATE": "EXPLAIN UPDATE {table} SET {assignments} WHERE 1 = 0",
    "DELETE": "EXPLAIN DELETE FROM {table} WHERE 1 = 0",
}
_INVALID_INDEXES = sa.text("""
SELECT CAST(CAST(indexrelid AS regclass) AS text) FROM pg_index
WHERE indrelid = to_regclass(:table) AND NOT indisvalid
""")
# Unlike an identity column, a serial column needs a privilege on its sequence.
_DENIED_SEQUENCE = sa.text("""
SELECT pg_get_serial_sequence(:table, 'id') FROM pg_attribute
WHERE attrelid = to_regclass(:table) AND attname = 'id' AND attidentity = ''
    AND NOT has_sequence_privilege(pg_get_serial_sequence(:table, 'id'), 'USAGE, UPDATE')
""")
# No query text is read, because it may contain secrets.
_POSTGRESQL_TRANSACTIONS = sa.text("""
SELECT pid, usename, EXTRACT(EPOCH FROM clock_timestamp() - xact_start) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename IS NOT NULL
    AND (backend_type IS NULL OR (backend_type = 'client backend' AND xact_start IS NOT NULL))
ORDER BY xact_start
""")
# trx_started is in the server's time zone, whatever the session's is. MySQL reports a missing
# privilege only if it reads innodb_trx, so that table comes first.
_MYSQL_TRANSACTIONS = sa.text("""
SELECT p.id, p.user,
    TIMESTAMPDIFF(SECOND, t.trx_started, CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', 'SYSTEM'))
FROM information_schema.innodb_trx AS t
STRAIGHT_JOIN information_schema.processlist AS p ON p.id = t.trx_mysql_thread_id
WHERE p.db IN (DATABASE(), :schema) AND p.id <> CONNECTION_ID()
ORDER BY t.trx_started
""")
# Without a privilege, these show the user's own sessions, which include the application's.
_POSTGRESQL_REPLICA_WAITS = sa.text("""
SELECT EXTRACT(EPOCH FROM clock_timestamp() - query_start) FROM pg_stat_activity
WHERE wait_event = 'SyncRep' AND query_start IS NOT NULL
""")
_MYSQL_REPLICA_WAITS = sa.text("""
SELECT time FROM information_schema.processlist
WHERE INSTR(state, 'Waiting for semi-sync ACK') = 1 AND command IN ('Query', 'Execute')
""")


class CheckSkippedError(Exception):
    """Ends a check that does not apply. Its argument is the reason."""


def index_problems(table: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find the index problems that ``validate_schema`` tolerates."""
    name = _name_of(table, connection)
    if connection.dialect.name == "postgresql":
        for index in connection.scalars(_INVALID_INDEXES, {"table": name}).all():
            problem = f"index {index} is invalid, so queries do not use it"
            yield warning(problem, f"REINDEX INDEX CONCURRENTLY {index}")
    if table.info.get(DDL) == OUTBOX_DDL:
        return
    live = sa.inspect(connection).get_indexes(table.name, schema_of(table, connection))
    for index in sorted(table.indexes, key=lambda one: str(one.name)):
        columns = index.columns.keys()
        if not any(one["column_names"][: len(columns)] == columns for one in live):
            yield warning(
                f"table {name} has no index on ({', '.join(columns)}), so queries scan it",
                f"CREATE INDEX {index.name} ON {name} ({', '.join(columns)})",
            )


def read_only_problems(connection: sa.Connection) -> Iterator[Problem]:
    """Find out whether the database accepts writes at all."""
    if connection.dialect.name != "sqlite":
        is_mysql = connection.dialect.name in MYSQL
        query = "SELECT @@read_only" if is_mysql else "SHOW transaction_read_only"
        if connection.exec_driver_sql(query).scalar() not in (0, "off", "OFF"):
            setting = "read_only" if is_mysql else "default_transaction_read_only"
            yield Problem("the database is read-only", f"use the primary, or turn off {setting}")
    elif not is_in_memory(connection.engine):
        file = Path(connection.exec_driver_sql("PRAGMA database_list").all()[0].file)
        if connection.engine.url.query.get("mode") == "ro":
            yield Problem("the database is read-only", "remove mode=ro from the URL")
        for path in (file, file.parent):  # the directory holds the write-ahead log
            if not os.access(path, os.W_OK):
                yield Problem(f"{path} is not writable", "give this user write permission on it")


def grant_problems(
    table: sa.Table, needed: Sequence[str], connection: sa.Connection
) -> Iterator[Problem]:
    """Find the privileges that the user lacks on a table."""
    name, user = _name_of(table, connection), _current_user(connection)
    try:
        missing = ", ".join(
            privilege for privilege in needed if _lacks_privilege(table, privilege, connection)
        )
    except DBAPIError as error:
        if server_code(error) in _MISSING_TABLE:
            raise CheckSkippedError(f"table {name} does not exist") from None
        raise
    is_postgresql = connection.dialect.name == "postgresql"
    if missing:
        fix = f"GRANT {missing} ON {name} TO {user}"
        if is_postgresql and (schema := schema_of(table, connection)):
            fix += f"; GRANT USAGE ON SCHEMA {_quoted(schema, connection)} TO {user}"
        yield Problem(f"user {user} lacks {missing} on {name}", fix)
    elif is_postgresql and "INSERT" in needed and _generates_ids(table):
        for sequence in connection.scalars(_DENIED_SEQUENCE, {"table": name}).all():
            fix = f"GRANT USAGE ON SEQUENCE {sequence} TO {user}"
            yield Problem(f"user {user} lacks USAGE on {sequence}", fix)


def row_security_problems(table: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find row-level security that hides rows of a table from the user."""
    if (hidden := hidden_rows(table, connection)) is not None:
        severity = Severity.ERROR if hidden.is_certain else Severity.WARNING
        yield Problem(hidden.problem, hidden.fix, severity)


def unused_archive(outbox: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find the archive of an outbox whose store has none."""
    if (archive := find_archive(outbox, connection)) is not None:
        yield warning(describe_unused(archive, outbox), ARCHIVE_ADVICE)


def isolation_problems(connection: sa.Connection) -> Iterator[Problem]:
    """Check how transactions begin."""
    if is_autocommit(connection):
        yield Problem(
            "the connection is in AUTOCOMMIT, so events cannot be stored or claimed atomically",
            "remove autocommit from the engine's URL, connect_args and isolation_level",
        )
    elif connection.dialect.name == "sqlite":
        mode = connection.exec_driver_sql("PRAGMA journal_mode").scalar()
        is_chosen = is_unprepared(connection.dialect)  # the application decides the mode
        if mode != "wal" and not is_chosen and not is_in_memory(connection.engine):
            yield warning(
                f"the journal mode is {mode}, so readers and writers block each other",
                "use a local file with the default VFS, and do not set PRAGMA journal_mode",
            )
    elif (level := connection.get_isolation_level()) != "READ COMMITTED":
        if level == "REPEATABLE READ" and connection.dialect.name in MYSQL:
            return  # their default, which keeps every guarantee
        yield warning(
            f"transactions use {level} instead of READ COMMITTED, which can delay each event by a "
            "separate claim",
            'use create_engine(url, isolation_level="READ COMMITTED")',
        )


def waiting_commits(connection: sa.Connection) -> Iterator[Problem]:
    """Find commits that wait for a synchronous replica, in any database of the server."""
    if connection.dialect.name == "sqlite":
        return
    is_mysql = connection.dialect.name in MYSQL
    query = _MYSQL_REPLICA_WAITS if is_mysql else _POSTGRESQL_REPLICA_WAITS
    longest_wait = max(query_sessions(connection, query).scalars(), default=None)
    if longest_wait is not None and longest_wait >= _REPLICA_WAIT_SECONDS:
        status = "SHOW STATUS LIKE 'Rpl_semi_sync%'" if is_mysql else "pg_stat_replication"
        yield warning(
            f"a commit has been waiting for a synchronous replica for {longest_wait:.0f} s, so "
            "writes and events are stalled",
            f"restore a replica (see {status}); do not cancel or kill the waiting sessions, "
            "because their commits would become visible although no replica has them",
        )


def long_transactions(
    table: sa.Table, threshold: dt.timedelta, connection: sa.Connection
) -> Iterator[Problem]:
    """Find the oldest transactions in the outbox's database."""
    if connection.dialect.name == "sqlite":
        raise CheckSkippedError("SQLite does not list transactions")
    query, end, privilege = _POSTGRESQL_TRANSACTIONS, "SELECT pg_terminate_backend({})", ""
    if connection.dialect.name in MYSQL:
        query, end, privilege = _MYSQL_TRANSACTIONS, "KILL {}", "PROCESS ON *.*"
    me = _current_user(connection)
    hidden = CheckSkippedError(
        f"to see other users' transactions: GRANT {privilege or 'pg_read_all_stats'} TO {me}"
    )
    try:
        rows = query_sessions(connection, query, {"schema": schema_of(table, connection)}).all()
    except DBAPIError as error:
        if not is_denied(error):
            raise
        raise hidden from None
    old = [row for row in rows if row[2] is not None and row[2] >= threshold.total_seconds()]
    if not old and any(seconds is None for *_, seconds in rows):
        raise hidden
    for session, user, seconds in old[:_MAX_LISTED_TRANSACTIONS]:
        yield warning(
            f"session {session} of user {user} has had a transaction open for {seconds:.0f} s, "
            "which keeps old row versions and slows down claims",
            f"commit or roll it back, or end it with {end.format(session)}",
        )


def _generates_ids(table: sa.Table) -> bool:
    return table.info.get(DDL) in (OUTBOX_DDL, DURABLE_DDL) and "id" in table.c


def _lacks_privilege(table: sa.Table, privilege: str, connection: sa.Connection) -> bool:
    columns = [_quoted(one.name, connection) for one in table.c if one.identity is None]
    fragments = {
        "columns": ", ".join(columns),
        "nulls": ", ".join(["NULL"] * len(columns)),
        "assignments": f"{columns[-1]} = NULL",
    }
    try:
        TableSql(table, _PROBES[privilege], fragments).on(connection).execute(connection)
    except DBAPIError as error:
        if not is_denied(error) and not is_read_only(error):
            raise
        return is_denied(error)
    finally:
        connection.rollback()
    return False


def _current_user(connection: sa.Connection) -> str:
    user = str(connection.exec_driver_sql("SELECT CURRENT_USER").scalar_one())
    if connection.dialect.name in MYSQL:
        return "'{}'@'{}'".format(*user.rsplit("@", 1))
    return _quoted(user, connection)


def _name_of(table: sa.Table, connection: sa.Connection) -> str:
    parts = (schema_of(table, connection), table.name)
    return ".".join(_quoted(part, connection) for part in parts if part)


def _quoted(name: str, connection: sa.Connection) -> str:
    return connection.dialect.identifier_preparer.quote(name).replace("%%", "%")
