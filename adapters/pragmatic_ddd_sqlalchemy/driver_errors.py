"""Classification of database errors by the server's code, independently of the driver.

Drivers disagree about DB-API classes: pg8000 raises ``ProgrammingError`` for a deadlock, asyncpg
a plain ``Error`` for an invalid value, and PyMySQL ``OperationalError`` for a failed CHECK.
In the sets below, strings are PostgreSQL SQLSTATEs and integers are MySQL or MariaDB error numbers.
"""

from sqlalchemy.exc import (
    DataError,
    DBAPIError,
    IntegrityError,
    NotSupportedError,
    ProgrammingError,
)

from pragmatic_ddd.errors import CommitOutcomeUnknownError

# Serialization failure; record changed since the snapshot (MariaDB).
LOST_RACE = frozenset({"40001", 1020})
# MySQL's deadlock has SQLSTATE 40001 too, which only some drivers expose.
SERIALIZATION_FAILURE = LOST_RACE | {1213}
MISSING_TABLE = frozenset({"42P01", 1146})
# The server closes the connection after this error.
PACKET_TOO_LARGE = 1153

# Also deadlock, lock not available and lock wait timeout.
_CONFLICT = SERIALIZATION_FAILURE | {"40P01", "55P03", 1205}
# For MySQL: --read-only, a read-only transaction, a read-only InnoDB.
_READ_ONLY = frozenset({"25006", 1290, 1792, 1836})
_SQLITE_READ_ONLY = 8  # in the lowest byte of the extended result code
# Transaction resolution unknown, statement completion unknown, error during COMMIT.
_UNKNOWN_OUTCOME = frozenset({"08007", "40003", 1180})

# Unsupported feature, invalid data, constraint, unknown name, syntax or privilege, PL/pgSQL RAISE.
_PERMANENT_STATE_CLASSES = ("0A", "10", "20", "21", "22", "23", "34", "3D", "3F", "42", "44", "P0")
# Unknown column, privilege (2), invalid value, no default, SIGNAL, CHECK (MySQL and MariaDB).
_PERMANENT_NUMBERS = frozenset({1054, 1142, 1143, 1292, 1364, 1644, 3819, 4025, PACKET_TOO_LARGE})
# Failed logins and per-user limits, for which Connector/Python raises ProgrammingError.
_TRANSIENT_NUMBERS = frozenset({1044, 1045, 1203, 1226})
_PERMANENT_TYPES = (DataError, IntegrityError, NotSupportedError, ProgrammingError)
# Reports an outdated prepared statement, under the generic SQLSTATE 0A000.
_CHANGED_PLAN = "RevalidateCachedQuery"


def server_code(error: BaseException | None) -> str | int | None:
    """Return the MySQL error number or PostgreSQL SQLSTATE behind a SQLAlchemy error."""
    if not isinstance(error, DBAPIError):
        return None
    original, first = error.orig, _first_argument(error)
    for code in (
        getattr(original, "errno", None),  # MariaDB Connector/Python, MySQL Connector/Python
        first if isinstance(first, int) else None,  # PyMySQL, aiomysql, asyncmy, mysqlclient
        getattr(original, "sqlstate", None),  # psycopg, asyncpg
        getattr(original, "pgcode", None),  # psycopg2
        first.get("C") if isinstance(first, dict) else None,  # pg8000
    ):
        if code and isinstance(code, str | int):
            return code
    return None


def is_conflict(error: BaseException) -> bool:
    """Return whether a transaction failed only because of a concurrent one."""
    return server_code(error) in _CONFLICT


def is_read_only(error: BaseException | None) -> bool:
    """Return whether a write failed because the transaction or the server is read-only."""
    sqlite_code = getattr(getattr(error, "orig", None), "sqlite_errorcode", 0)
    return sqlite_code & 0xFF == _SQLITE_READ_ONLY or server_code(error) in _READ_ONLY


def is_permanent(error: DBAPIError) -> bool:
    """Return whether the database would reject the same statement again."""
    code = server_code(error)
    if code in _PERMANENT_NUMBERS:
        return True
    if error.connection_invalidated or is_conflict(error) or is_read_only(error):
        return False
    if isinstance(code, str):
        return code.startswith(_PERMANENT_STATE_CLASSES) and _routine(error) != _CHANGED_PLAN
    return code not in _TRANSIENT_NUMBERS and isinstance(error, _PERMANENT_TYPES)


def is_commit_outcome_unknown(error: BaseException) -> bool:
    """Return whether the transaction may be committed although ``commit()`` raised this error.

    For SQLAlchemy's errors from the ``commit()`` of a session or connection. Units of work raise
    ``CommitOutcomeUnknownError`` instead, for which this returns true as well.
    """
    if not isinstance(error, DBAPIError):
        return isinstance(error, CommitOutcomeUnknownError)
    is_unconfirmed = error.connection_invalidated or server_code(error) in _UNKNOWN_OUTCOME
    return is_unconfirmed and error.statement is None


def _first_argument(error: DBAPIError) -> object:
    return next(iter(getattr(error.orig, "args", ())), None)


def _routine(error: DBAPIError) -> object:
    """Return the name of the PostgreSQL function that reported the error."""
    first = _first_argument(error)
    if isinstance(first, dict):  # pg8000
        return first.get("R")
    if diagnostic := getattr(error.orig, "diag", None):  # psycopg, psycopg2
        return diagnostic.source_function
    cause = getattr(error.orig, "__cause__", None)  # asyncpg
    return getattr(cause, "server_source_function", None)
