"""The error numbers of MySQL and MariaDB."""

import re

from sqlalchemy.exc import DBAPIError

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause, server_code

_DEADLOCK = 1213
_PACKET_TOO_LARGE = 1153
_ERROR_DURING_COMMIT = 1180
_NO_SUCH_OBJECT = 1305  # a savepoint, a function or a procedure
_USER_LIMIT = 1226  # on connections, or on statements per hour
_DEADLOCK_DURING_COMMIT = re.compile(r"Got error 149\b")  # the storage engine's number
# Failed logins, per-user limits and too many prepared statements, for which Connector/Python raises
# ProgrammingError.
_TRANSIENT = (1044, 1045, 1203, _USER_LIMIT, 1461)

# The next three lists have the errors that a query or a write gets again on every attempt. Most
# drivers raise OperationalError for them, and expose no SQLSTATE. Errors of DDL are left out. So
# are an unknown database, which also fails a login, and an unknown index, which may be recreated.
# The numbers from 4000 are MariaDB's. MySQL uses the same ones only for administration.
_INVALID_DATA = (
    *(1264, 1416, 1441, 1690, 1916, 3020, 3037),  # out of range
    *(1138, 1263, 1265, 1292, 1365, 1367, 1411, 1525, 1917, 1918),  # invalid, or a division by zero
    *(1300, 1977, 3854, 3988),  # not in the character set
    *(3140, 3141, 3144, 3146, 3150, 3151, *range(3155, 3159), 3853),  # JSON (MySQL)
    *(3665, 3666, 3669, 3966, 3967),  # JSON_TABLE and JSON_VALUE (MySQL)
    *(3751, 3752, 3903, 3904, 3907),  # does not fit a functional index (MySQL)
    *(*range(4035, 4041), 4176, 4178, 4179),  # JSON and JSON_TABLE (MariaDB)
)
_INVALID_STATEMENT = (
    *(1052, 1054, 1066, 1109, 1247, 1273, 1356, 1630),  # unknown or ambiguous name
    *(1058, 1136, 1172, 1222, 1241, 1242),  # wrong number of values, columns or rows
    *(1055, 1056, 1111, 1140, 1463, 3065, 3066),  # grouping
    *(1210, 1318, 1582, 1583, 1584, 4078, 4079),  # a function's arguments or an operator's types
    *(1253, 1270, 1271),  # collations
    *(1060, 1065, 1248, 1250),  # syntax
    *(3143, 3149, 3153, 3154, 3165, *range(4041, 4047)),  # JSON path
    *(1139, 3685, 3686, *range(3688, 3698)),  # regular expression
    *(1093, 1288, 1442, 1471, 1906, 3105),  # a table, view or column that it cannot write
    3636,  # endless recursion (MySQL)
)
# No default (2), a view's check option, no partition, SIGNAL, CHECK (MySQL and MariaDB).
_FAILED_CONSTRAINT = (1364, 1423, 1369, 1526, 1644, 3819, 4025)
_MISSING_PRIVILEGE = (1142, 1143, 1227, 1370)  # table, column, global and routine

_NUMBERS = {
    Cause.CONCURRENT_UPDATE | Cause.STALE_WRITE: (1020,),  # MariaDB's snapshot isolation
    # A deadlock has the SQLSTATE of a serialization failure, which only some drivers expose. With
    # 3101, Group Replication has rolled back the loser of a conflict.
    Cause.SERIALIZATION_FAILURE | Cause.ABORTED_BY_PEER: (1020, _DEADLOCK, 3101),
    Cause.LOCK_TIMEOUT: (1205, 3572),  # also NOWAIT on MySQL
    Cause.DUPLICATE_KEY: (1062,),
    Cause.DENIED: (1044, *_MISSING_PRIVILEGE),  # also for a database
    Cause.MISSING_TABLE: (1146,),
    Cause.CHANGED_TABLE: (1412,),
    # Also mixed collations, wrong for its column, and too long.
    Cause.INVALID_VALUE: (*_INVALID_DATA, 1267, 1366, 1406),
    Cause.PACKET_TOO_LARGE: (_PACKET_TOO_LARGE,),
    # --read-only, a read-only transaction, a read-only InnoDB (2), a read-only schema.
    Cause.READ_ONLY: (1290, 1792, 1836, 1874, 3989),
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
    Cause.PERMANENT: (
        *_INVALID_DATA,
        *_INVALID_STATEMENT,
        *_FAILED_CONSTRAINT,
        *_MISSING_PRIVILEGE,
        _PACKET_TOO_LARGE,
    ),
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
    if number == _NO_SUCH_OBJECT:  # the servers do not translate the keyword
        causes |= Cause.LOST_SAVEPOINT if "SAVEPOINT " in str(error.orig) else Cause.PERMANENT
    return causes


def number_of(error: BaseException | None) -> int | None:
    """Return an error's number. A deadlock inside the generic error for COMMIT has its own."""
    code = server_code(error)
    original = getattr(error, "orig", None)
    if code == _ERROR_DURING_COMMIT and _DEADLOCK_DURING_COMMIT.search(str(original)):
        return _DEADLOCK
    return code if isinstance(code, int) else None
