"""The character sets, the packet size and other settings of a MySQL or MariaDB connection."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import (
    ConnectionLimits,
    cached_limits,
    character_set_problems,
)

_TIDB_PROBLEM = (
    "TiDB is not supported, because it takes no lock for SKIP LOCKED, so two processes could claim "
    "the same events: use MySQL, MariaDB or PostgreSQL"
)
# Older versions of MariaDB lack innodb_snapshot_isolation, so @@ would fail.
_SETTINGS = sa.text("""
SELECT @@character_set_client, @@character_set_connection,
    COALESCE(@@character_set_results, 'utf8mb4'), @@max_allowed_packet, @@wait_timeout, VERSION(),
    COALESCE(/*M! (SELECT variable_value FROM information_schema.session_variables
        WHERE variable_name = 'INNODB_SNAPSHOT_ISOLATION'), */ 'OFF'), @@sql_safe_updates
""")


def limits_of(connection: sa.Connection) -> ConnectionLimits:
    """Return the limits of a connection, cached for its lifetime."""
    return cached_limits(connection, query_limits)


def query_limits(connection: sa.Connection) -> ConnectionLimits:
    """Ask the server for the limits of a connection."""
    settings = connection.execute(_SETTINGS).one()
    *character_sets, packet, wait_timeout, version, snapshot_isolation, safe_updates = settings
    narrow = {*map(str, character_sets)} - {"utf8mb4"}
    is_tidb = "tidb" in str(version).lower()
    return ConnectionLimits(
        problems=(_TIDB_PROBLEM,) if is_tidb else character_set_problems(narrow, "charset=utf8mb4"),
        server_problem=_TIDB_PROBLEM if is_tidb else None,
        max_packet_bytes=int(packet),
        wait_timeout_seconds=int(wait_timeout),
        has_snapshot_isolation=snapshot_isolation == "ON",
        has_safe_updates=bool(safe_updates),
    )
