"""Checks of a connection's server, character set and packet size, queried once per connection.

Servers silently convert text between the character sets of the connection and the table. Over
latin1 or MySQL's three-byte utf8, an emoji is read as ``?``, so the published bytes would differ
from the stored ones. MySQL also closes the connection on an oversized statement, which would look
like an outage.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.primitives.error_types import RefusedByDatabaseError

_INFO_KEY = "pragmatic_ddd.connection_capacity"
# A generous estimate of an INSERT's size without its text values.
_OVERHEAD_BYTES = 2048
_ESCAPED = "\0\n\r\x1a\"'\\"


@attrs.frozen(kw_only=True)
class ConnectionLimits:
    """The limits of one connection.

    Attributes:
        problems: Why it is unusable: it cannot transfer all of Unicode, or its server is TiDB.
        server_problem: The same, if the server only imitates a supported one.
        max_packet_bytes: The server's packet size limit, or ``None`` if it has none.
        autocommit_isolation: On PostgreSQL, the isolation level of a statement outside a
            transaction. The engine's level has no effect on it.
        wait_timeout_seconds: On MySQL and MariaDB, how long the server keeps an idle session.
        has_snapshot_isolation: Whether MariaDB's ``innodb_snapshot_isolation`` is on.
        has_safe_updates: Whether the session began with ``sql_safe_updates`` on.
    """

    problems: tuple[str, ...] = ()
    server_problem: str | None = None
    max_packet_bytes: int | None = None
    autocommit_isolation: str | None = None
    wait_timeout_seconds: int | None = None
    has_snapshot_isolation: bool = False
    has_safe_updates: bool = False

    def check_packet_size(self, rows: Iterable[Mapping[str, Any]]) -> None:
        """Raise ``RefusedByDatabaseError`` for a row that does not fit into one packet."""
        limit = self.max_packet_bytes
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
                    f"server's limit is {limit}: increase max_allowed_packet or reduce the size "
                    "of the event"
                )


def cached_limits(
    connection: sa.Connection, query: Callable[[sa.Connection], ConnectionLimits]
) -> ConnectionLimits:
    """Return the result of ``query``, which runs once in a connection's lifetime."""
    limits: ConnectionLimits | None = connection.info.get(_INFO_KEY)
    if limits is None:
        limits = query(connection)
        connection.info[_INFO_KEY] = limits
    return limits


def character_set_problems(narrow: set[str], remedy: str) -> tuple[str, ...]:
    """Describe the character sets of a connection that lack some of Unicode, if any."""
    if not narrow:
        return ()
    return (f"the connection uses {', '.join(sorted(narrow))}: add {remedy} to the URL",)


def _bytes_in_statement(text: str) -> int:
    return len(text.encode()) + sum(map(text.count, _ESCAPED))
