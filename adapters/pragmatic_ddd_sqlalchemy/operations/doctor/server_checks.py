"""The checks of ``doctor`` that read the database's catalog and settings, but scan no rows."""

import datetime as dt
from collections.abc import Iterator, Sequence

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd.application.diagnosis import Note, Problem, warning
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import IServerChecks, quoted
from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import server_code
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.connections.engine import is_autocommit
from pragmatic_ddd_sqlalchemy.connections.timeouts import is_behind_pooler
from pragmatic_ddd_sqlalchemy.errors import POOLER_ADVICE, is_denied, is_read_only
from pragmatic_ddd_sqlalchemy.operations.aggregate_index import needs_aggregate_index
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import (
    AGGREGATE_INDEX,
    OUTBOX_DDL,
    index_name,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.store.archives import ARCHIVE_ADVICE, describe_unused, find_archive
from pragmatic_ddd_sqlalchemy.tables import DDL, DURABLE_DDL

_MAX_LISTED_TRANSACTIONS = 5
_REPLICA_WAIT_SECONDS = 3  # well below the timeouts after which the library ends its own commits

# EXPLAIN checks privileges without running the statement, its triggers or a sequence.
# In its default format, MySQL adds a note that asyncmy logs. Other servers skip this comment.
_EXPLAIN = "EXPLAIN /*!80016 FORMAT=TREE */"
_PROBES = {
    "SELECT": "{explain} SELECT * FROM {table} WHERE 1 = 0",
    "INSERT": "{explain} INSERT INTO {table} ({columns}) VALUES ({nulls})",
    "UPDATE": "{explain} UPDATE {table} SET {assignments} WHERE 1 = 0",
    "DELETE": "{explain} DELETE FROM {table} WHERE 1 = 0",
}


class CheckSkippedError(Exception):
    """Ends a check that does not apply. Its argument is the reason."""


def index_problems(table: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find the index problems that ``validate_schema`` tolerates."""
    name = _name_of(table, connection)
    yield from backend_of(connection.dialect).doctor.index_problems(name, connection)
    if table.info.get(DDL) == OUTBOX_DDL:
        return
    live = sa.inspect(connection).get_indexes(table.name, schema_of(table, connection))
    for index in sorted(table.indexes, key=lambda index: str(index.name)):
        columns = index.columns.keys()
        if not any(reflected["column_names"][: len(columns)] == columns for reflected in live):
            yield warning(
                f"table {name} has no index on ({', '.join(columns)}), so queries scan it",
                f"CREATE INDEX {index.name} ON {name} ({', '.join(columns)})",
            )


def missing_aggregate_index(outbox: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find a large outbox without its optional index."""
    name = _name_of(outbox, connection)
    database = backend_of(connection.dialect).doctor
    # An invalid index has its own warning, and its name may be the one that is needed here.
    if list(database.index_problems(name, connection)):
        return
    if needs_aggregate_index(outbox, connection):
        index = quoted(index_name(outbox, AGGREGATE_INDEX), connection)
        yield Note(
            f"table {name} is large and has no index on (aggregate_id), so the history of an "
            "aggregate scans it, and the timeline of an event lists only nearby sent events",
            database.create_aggregate_index.format(index=index, table=name),
        )


def missing_vacuum_settings(table: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find a large table whose indexes autovacuum cleans too rarely."""
    name = _name_of(table, connection)
    if statement := backend_of(connection.dialect).doctor.vacuum_statement(table, name, connection):
        yield Note(
            f"table {name} is large, so after a backlog, dead index entries can slow down its "
            "queries for hours before autovacuum removes them",
            statement,
        )


def grant_problems(
    server: IServerChecks, table: sa.Table, needed: Sequence[str], connection: sa.Connection
) -> Iterator[Problem]:
    """Find the privileges that the user lacks on a table."""
    name = _name_of(table, connection)
    user = server.current_user(connection)
    try:
        missing = ", ".join(
            privilege for privilege in needed if _lacks_privilege(table, privilege, connection)
        )
    except DBAPIError as error:
        if server_code(error) in server.missing_table_codes:
            raise CheckSkippedError(f"table {name} does not exist") from None
        raise
    if missing:
        grants = [f"GRANT {missing} ON {name} TO {user}"]
        if schema := schema_of(table, connection):
            grants += server.schema_grants(quoted(schema, connection), user)
        yield Problem(f"user {user} lacks {missing} on {name}", "; ".join(grants))
    elif "INSERT" in needed and _generates_ids(table):
        for sequence in server.denied_sequences(name, connection):
            fix = f"GRANT USAGE ON SEQUENCE {sequence} TO {user}"
            yield Problem(f"user {user} lacks USAGE on {sequence}", fix)


def row_security_problems(table: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find row-level security that hides rows of a table from the user."""
    hidden = backend_of(connection.dialect).catalog.hidden_rows(table, connection)
    if hidden is not None:
        yield hidden


def unused_archive(outbox: sa.Table, connection: sa.Connection) -> Iterator[Problem]:
    """Find the archive of an outbox whose store has none."""
    if (archive := find_archive(outbox, connection)) is not None:
        yield warning(describe_unused(archive, outbox), ARCHIVE_ADVICE)


def isolation_problems(connection: sa.Connection, *, has_own_pool: bool) -> Iterator[Problem]:
    """Check how transactions begin, and the settings of their sessions."""
    if is_autocommit(connection):
        yield Problem(
            "the connection is in AUTOCOMMIT, so events cannot be stored or claimed atomically",
            "remove autocommit from the engine's URL, connect_args and isolation_level",
        )
    else:
        yield from backend_of(connection.dialect).doctor.isolation_problems(connection)
    yield from backend_of(connection.dialect).doctor.setting_problems(
        connection, has_own_pool=has_own_pool
    )


def pooler_problems(connection: sa.Connection) -> Iterator[Problem]:
    """Find prepared statements behind a pooler. Only a note, because its settings are hidden."""
    server = backend_of(connection.dialect).doctor.server
    if server and server.names_prepared_statements(connection) and is_behind_pooler(connection):
        yield Note(
            "the driver uses named prepared statements through a pooler, which may lose them",
            POOLER_ADVICE,
        )


def waiting_commits(connection: sa.Connection) -> Iterator[Problem]:
    """Find commits that wait for a synchronous replica, in any database of the server."""
    server = backend_of(connection.dialect).doctor.server
    if server is None:
        return
    longest_wait = max(server.replica_waits(connection), default=None)
    if longest_wait is not None and longest_wait >= _REPLICA_WAIT_SECONDS:
        yield warning(
            f"a commit has been waiting for a synchronous replica for {longest_wait:.0f} s, so "
            "writes and events are stalled",
            f"restore a replica (see {server.replica_status}); do not cancel or kill the waiting "
            "sessions, because their commits would become visible although no replica has them",
        )


def long_transactions(
    table: sa.Table, threshold: dt.timedelta, connection: sa.Connection
) -> Iterator[Problem]:
    """Find the oldest transactions in the outbox's database."""
    server = backend_of(connection.dialect).doctor.server
    if server is None:
        raise CheckSkippedError("SQLite does not list transactions")
    grant = f"GRANT {server.monitoring_privilege} TO {server.current_user(connection)}"
    hidden = CheckSkippedError(f"to see other users' transactions: {grant}")
    try:
        transactions = server.open_transactions(schema_of(table, connection), connection)
    except DBAPIError as error:
        if not is_denied(error):
            raise
        raise hidden from None
    old = [
        transaction
        for transaction in transactions
        if transaction.seconds is not None and transaction.seconds >= threshold.total_seconds()
    ]
    if not old and any(transaction.seconds is None for transaction in transactions):
        raise hidden
    for session, user, seconds in old[:_MAX_LISTED_TRANSACTIONS]:
        yield warning(
            f"session {session} of user {user} has had a transaction open for {seconds:.0f} s, "
            "which keeps old row versions and slows down claims",
            "let it finish, or ask its user to commit or roll it back. Unless it is a backup or a "
            "migration, you can end it, which loses its uncommitted changes: "
            + server.end_session.format(session),
        )


def _generates_ids(table: sa.Table) -> bool:
    return table.info.get(DDL) in (OUTBOX_DDL, DURABLE_DDL) and "id" in table.c


def _lacks_privilege(table: sa.Table, privilege: str, connection: sa.Connection) -> bool:
    columns = [quoted(column.name, connection) for column in table.c if column.identity is None]
    fragments = {
        "explain": _EXPLAIN,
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


def _name_of(table: sa.Table, connection: sa.Connection) -> str:
    parts = (schema_of(table, connection), table.name)
    return ".".join(quoted(part, connection) for part in parts if part)
