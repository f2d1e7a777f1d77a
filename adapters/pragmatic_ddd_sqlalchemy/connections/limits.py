"""Checks of a connection's server, character set and packet size, queried once per connection.

Servers silently convert text between the character sets of the connection and the table. Over
latin1 or MySQL's three-byte utf8, an emoji is read as ``?``, so the published bytes would differ
from the stored ones. MySQL also closes the connection on an oversized statement, which would look
like an outage.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError

TIDB_PROBLEM = (
    "TiDB is not supported, because it takes no lock for SKIP LOCKED, so two processes could claim "
    "the same events: use MySQL, MariaDB or PostgreSQL"
)

_INFO_KEY = "pragmatic_ddd.connection_capacity"
# Older versions of MariaDB lack innodb_snapshot_isolation, so @@ would fail.
_MYSQL = sa.text("""
SELECT @@character_set_client, @@character_set_connection,
    COALESCE(@@character_set_results, 'utf8mb4'), @@max_allowed_packet, @@wait_timeout, VERSION(),
    COALESCE(/*M! (SELECT variable_value FROM information_schema.session_variables
        WHERE variable_name = 'INNODB_SNAPSHOT_ISOLATION'), */ 'OFF')
""")
_POSTGRESQL = sa.text(
    "SELECT current_setting('client_encoding'), current_setting('default_transaction_isolation')"
)

# A generous estimate of an INSERT's size without its text values.
_OVERHEAD_BYTES = 2048
_ESCAPED = "\0\n\r\x1a\"'\\"


@attrs.frozen(kw_only=True)
class ConnectionLimits:
    """The limits of one connection.

    Attributes:
        problems: Why it is unusable: it cannot transfer all of Unicode, or its server is TiDB.
        max_packet_bytes: The server's packet size limit, or ``None`` if it has none.
        autocommit_isolation: On PostgreSQL, the isolation level of a statement outside a
            transaction. The engine's level has no effect on it.
        wait_timeout_seconds: On MySQL and MariaDB, how long the server keeps an idle session.
        has_snapshot_isolation: Whether MariaDB's ``innodb_snapshot_isolation`` is on.
    """

    problems: tuple[str, ...] = ()
    max_packet_bytes: int | None = None
    autocommit_isolation: str | None = None
    wait_timeout_seconds: int | None = None
    has_snapshot_isolation: bool = False


def limits_of(connection: sa.Connection) -> ConnectionLimits:
    """Return the limits of a connection, cached for its lifetime."""
    known = connection.info.get(_INFO_KEY)
    if isinstance(known, ConnectionLimits):
        return known
    limits = _query_limits(connection)
    connection.info[_INFO_KEY] = limits
    return limits


def check_character_set(connection: sa.Connection) -> None:
    """Check that a connection can transfer every Unicode character.

    Raises:
        OutboxSchemaError: The connection uses a narrower character set, or its server is TiDB.
    """
    problems = limits_of(connection).problems
    if problems:
        raise OutboxSchemaError(problems)


def check_packet_size(connection: sa.Connection, rows: Iterable[Mapping[str, Any]]) -> None:
    """Check that each row fits into one packet.

    Raises:
        RefusedByDatabaseError: A row exceeds the server's limit. Nothing was sent.
    """
    limit = limits_of(connection).max_packet_bytes
    if limit is None:
        return
    for row in rows:
        texts = [value for value in row.values() if isinstance(value, str)]
        # A character takes at most four bytes, so most rows need no exact count.
        if _OVERHEAD_BYTES + 4 * sum(map(len, texts)) <= limit:
            continue
        size = _OVERHEAD_BYTES + sum(map(_bytes_in_statement, texts))
        if size > limit:
            raise RefusedByDatabaseError(
                f"message {row['message_id']!r} needs a statement of {size} bytes, but the "
                f"server's limit is {limit}: increase max_allowed_packet or reduce the size of "
                "the event"
            )


def _query_limits(connection: sa.Connection) -> ConnectionLimits:
    if connection.dialect.name == "postgresql":
        encoding, isolation = connection.execute(_POSTGRESQL).one()
        return ConnectionLimits(
            problems=_problems({str(encoding)} - {"UTF8"}, "client_encoding=utf8"),
            autocommit_isolation=str(isolation).upper(),
        )
    if connection.dialect.name in ("mysql", "mariadb"):
        settings = connection.execute(_MYSQL).one()
        *character_sets, packet, wait_timeout, version, snapshot_isolation = settings
        problems = _problems({*map(str, character_sets)} - {"utf8mb4"}, "charset=utf8mb4")
        return ConnectionLimits(
            problems=(TIDB_PROBLEM,) if "tidb" in str(version).lower() else problems,
            max_packet_bytes=int(packet),
            wait_timeout_seconds=int(wait_timeout),
            has_snapshot_isolation=snapshot_isolation == "ON",
        )
    return ConnectionLimits()


def _problems(narrow: set[str], remedy: str) -> tuple[str, ...]:
    if not narrow:
        return ()
    return (f"the connection uses {', '.join(sorted(narrow))}: add {remedy} to the URL",)


def _bytes_in_statement(text: str) -> int:
    return len(text.encode()) + sum(map(text.count, _ESCAPED))
