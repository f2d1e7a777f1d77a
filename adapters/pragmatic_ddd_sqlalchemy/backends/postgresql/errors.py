"""PostgreSQL's error codes, which are SQLSTATEs."""

import re

from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause, first_argument, server_code

# Each cause lists codes, and classes of codes, which are their first two characters.
_STATES = {
    Cause.CONCURRENT_UPDATE | Cause.SERIALIZATION_FAILURE: ("40001",),
    Cause.ABORTED_BY_PEER: ("40001", "40P01"),  # also a deadlock
    Cause.LOCK_TIMEOUT: ("55P03",),
    Cause.DUPLICATE_KEY: ("23505",),
    Cause.DENIED: ("42501",),
    Cause.MISSING_TABLE: ("42P01",),
    Cause.INVALID_VALUE: ("22", "54"),  # invalid data, limit exceeded
    Cause.READ_ONLY: ("25006",),
    # Crash shutdown, starting or shutting down. Not 57P01, which is also sent to a single session
    # that is terminated.
    Cause.SHUTDOWN: ("57P02", "57P03"),
    Cause.STORAGE_FAILURE: ("53100", "58030"),  # disk full, I/O error
    Cause.TOO_MANY_CONNECTIONS: ("53300",),
    Cause.SHARED_SESSION: ("26000", "42P05"),  # a prepared statement is missing, or exists already
    # Connection, rolled back, out of resources, cancelled or timed out, system error.
    Cause.OUTAGE: ("08", "40", "53", "57", "58"),
}
# Unsupported feature, invalid data, constraint, unknown name, syntax or privilege, PL/pgSQL RAISE.
_PERMANENT_CLASSES = ("0A", "10", "20", "21", "22", "23", "34", "3D", "3F", "42", "44", "P0")
# Reports an outdated prepared statement, under the generic SQLSTATE 0A000.
_CHANGED_PLAN = "RevalidateCachedQuery"
# A deferred trigger can refuse a commit with any code but these: connection errors, which drivers
# and poolers also make up, completion unknown, a terminated session, and system or internal errors.
_INCONCLUSIVE = ("08", "40003", "57P", "58", "XX")
# libpq gives no SQLSTATE for a failed connect. The last message is PgBouncer's.
_TOO_MANY_CONNECTIONS = re.compile(
    r"too many (connections for|clients already)|connection slots are reserved"
    r"|no more connections allowed"
)


def causes_of(error: DBAPIError) -> Cause:
    """Classify an error that has a SQLSTATE, or that of a refused connection."""
    code = server_code(error)
    causes = Cause.UNKNOWN
    if error.statement is None and _TOO_MANY_CONNECTIONS.search(str(error.orig)):
        causes |= Cause.TOO_MANY_CONNECTIONS
    if not isinstance(code, str):
        return causes
    if not code.startswith(_INCONCLUSIVE):
        causes |= Cause.REFUSED_COMMIT
    for cause, states in _STATES.items():
        if code.startswith(states):
            causes |= cause
    if _routine(error) == _CHANGED_PLAN:
        return causes | Cause.OUTAGE | Cause.TRANSIENT
    is_permanent = code.startswith(_PERMANENT_CLASSES) and not error.connection_invalidated
    return causes | (Cause.PERMANENT if is_permanent else Cause.TRANSIENT)


def _routine(error: DBAPIError) -> object:
    """Return the name of the PostgreSQL function that reported the error."""
    first = first_argument(error)
    if isinstance(first, dict):  # pg8000
        return first.get("R")
    if diagnostic := getattr(error.orig, "diag", None):  # psycopg, psycopg2
        return diagnostic.source_function
    cause = getattr(error.orig, "__cause__", None)  # asyncpg
    return getattr(cause, "server_source_function", None)
