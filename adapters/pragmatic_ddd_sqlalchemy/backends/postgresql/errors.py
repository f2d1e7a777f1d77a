"""PostgreSQL's error codes, which are SQLSTATEs."""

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
    # Transaction resolution unknown, statement completion unknown.
    Cause.UNKNOWN_OUTCOME: ("08007", "40003"),
    # Connection, rolled back, out of resources, cancelled or timed out, system error.
    Cause.OUTAGE: ("08", "40", "53", "57", "58"),
}
# Unsupported feature, invalid data, constraint, unknown name, syntax or privilege, PL/pgSQL RAISE.
_PERMANENT_CLASSES = ("0A", "10", "20", "21", "22", "23", "34", "3D", "3F", "42", "44", "P0")
# Reports an outdated prepared statement, under the generic SQLSTATE 0A000.
_CHANGED_PLAN = "RevalidateCachedQuery"


def causes_of(error: DBAPIError) -> Cause:
    """Classify an error that has a SQLSTATE."""
    code = server_code(error)
    if not isinstance(code, str):
        return Cause.UNKNOWN
    causes = Cause.UNKNOWN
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
