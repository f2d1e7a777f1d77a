"""The causes into which each back end sorts the errors of its database."""

import enum

from sqlalchemy.exc import DBAPIError


class Cause(enum.Flag):
    """What an error's code means. It can have several causes, or none that is known."""

    UNKNOWN = 0
    CONCURRENT_UPDATE = enum.auto()  # the row has changed since the snapshot
    STALE_WRITE = enum.auto()  # the same at the default level, so a flush raises ``StaleDataError``
    SERIALIZATION_FAILURE = enum.auto()  # reported as a ``SerializationFailureError``
    ABORTED_BY_PEER = enum.auto()  # rolled back in favor of a concurrent transaction
    LOCK_TIMEOUT = enum.auto()  # of a row or a table
    DATABASE_LOCKED = enum.auto()  # the timeout of a lock on the whole database
    LOST_SAVEPOINT = enum.auto()  # an earlier error has rolled back the whole transaction
    DUPLICATE_KEY = enum.auto()
    DENIED = enum.auto()  # a missing privilege
    MISSING_TABLE = enum.auto()
    CHANGED_TABLE = enum.auto()  # DDL has changed it since the snapshot began
    INVALID_VALUE = enum.auto()
    PACKET_TOO_LARGE = enum.auto()  # the server closes the connection afterwards
    READ_ONLY = enum.auto()
    SHUTDOWN = enum.auto()
    STORAGE_FAILURE = enum.auto()
    TOO_MANY_CONNECTIONS = enum.auto()  # for the server, the database or the user
    SHARED_SESSION = enum.auto()  # a pooler has mixed up its clients' prepared statements
    REFUSED_COMMIT = enum.auto()  # as the response to a COMMIT, it proves a rollback
    OUTAGE = enum.auto()  # any other condition that ends by itself
    # Whether a retry would fail again. Without either, the class of the driver's error decides.
    PERMANENT = enum.auto()
    TRANSIENT = enum.auto()


def server_code(error: BaseException | None) -> str | int | None:
    """Return the error number or the SQLSTATE behind a SQLAlchemy error."""
    if not isinstance(error, DBAPIError):
        return None
    original = error.orig
    first = first_argument(error)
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


def first_argument(error: DBAPIError) -> object:
    """Return the first argument of the driver's error, in which some drivers keep its details."""
    return next(iter(getattr(error.orig, "args", ())), None)
