"""The error numbers of MySQL and MariaDB."""

import re

from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause, server_code

_DEADLOCK = 1213
_PACKET_TOO_LARGE = 1153
_ERROR_DURING_COMMIT = 1180
_USER_LIMIT = 1226  # on connections, or on statements per hour
_DEADLOCK_DURING_COMMIT = re.compile(r"Got error 149\b")  # the storage engine's number
# Failed logins and per-user limits, for which Connector/Python raises ProgrammingError.
_TRANSIENT = (1044, 1045, 1203, _USER_LIMIT)

_NUMBERS = {
    Cause.CONCURRENT_UPDATE: (1020,),  # record changed since the snapshot (MariaDB)
    # A deadlock has the SQLSTATE of a serialization failure, which only some drivers expose. With
    # 3101, Group Replication has rolled back the loser of a conflict.
    Cause.SERIALIZATION_FAILURE | Cause.ABORTED_BY_PEER: (1020, _DEADLOCK, 3101),
    Cause.LOCK_TIMEOUT: (1205,),
    Cause.LOST_SAVEPOINT: (1305,),
    Cause.DUPLICATE_KEY: (1062,),
    Cause.DENIED: (1044, 1142, 1143, 1227),  # database, table, column and global privilege
    Cause.MISSING_TABLE: (1146,),
    # Out of range, mixed collations, invalid value (2), too long.
    Cause.INVALID_VALUE: (1264, 1267, 1292, 1366, 1406),
    Cause.PACKET_TOO_LARGE: (_PACKET_TOO_LARGE,),
    Cause.READ_ONLY: (1290, 1792, 1836),  # --read-only, a read-only transaction, a read-only InnoDB
    Cause.SHUTDOWN: (1053,),
    Cause.STORAGE_FAILURE: (1021, 1114),  # disk full, table full
    Cause.TOO_MANY_CONNECTIONS: (1040, 1203, _USER_LIMIT),
    # Only numbers that prove it, because drivers and proxies make up others: Connector/Python
    # reports its read timeout as 3024. These are conflicts (4), Galera node not ready, read-only
    # (3), a full disk, table or binary log cache, and a rolled-back XA transaction (3).
    Cause.REFUSED_COMMIT: (
        *(1020, 1205, _DEADLOCK, 3101, 1047, 1290, 1792, 1836),
        *(1021, 1114, 1197, 1402, 1613, 1614),
    ),
    # Also Galera node not ready, interrupted, and timed out (MariaDB and MySQL).
    Cause.OUTAGE: (*_TRANSIENT, _ERROR_DURING_COMMIT, 1047, 1317, 1969, 3024),
    # Unknown column, privilege (2), invalid value, no default, SIGNAL, CHECK (MySQL and MariaDB).
    Cause.PERMANENT: (1054, 1142, 1143, 1292, 1364, 1644, 3819, 4025, _PACKET_TOO_LARGE),
    Cause.TRANSIENT: _TRANSIENT,
}


def causes_of(error: DBAPIError) -> Cause:
    """Classify an error that has a number."""
    number = number_of(error)
    causes = Cause.UNKNOWN
    for cause, numbers in _NUMBERS.items():
        if number in numbers:
            causes |= cause
    if number == _USER_LIMIT and "max_user_connections" not in str(error.orig):
        causes &= ~Cause.TOO_MANY_CONNECTIONS
    return causes


def number_of(error: BaseException | None) -> int | None:
    """Return an error's number. A deadlock inside the generic error for COMMIT has its own."""
    code = server_code(error)
    original = getattr(error, "orig", None)
    if code == _ERROR_DURING_COMMIT and _DEADLOCK_DURING_COMMIT.search(str(original)):
        return _DEADLOCK
    return code if isinstance(code, int) else None
