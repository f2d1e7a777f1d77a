"""The limits, settings and idle timeouts of connections to MySQL and MariaDB."""

import contextlib
import math
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager

import sqlalchemy as sa
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import (
    IConnections,
    IStoreSettings,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.limits import ConnectionLimits
from pragmatic_ddd_sqlalchemy.backends.mysql.limits import query_limits
from pragmatic_ddd_sqlalchemy.backends.mysql.session_settings import (
    DRIVERS,
    is_expiring,
    original_wait_timeout,
    restore_wait_timeout,
    session_of,
    set_wait_timeout,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.store_settings import MySqlStoreSettings
from pragmatic_ddd_sqlalchemy.backends.mysql.streams import protect_streams

# Often enough to close a connection before its wait_timeout, which MariaDB would log as an abort.
_CHECK_SECONDS = 1.0


class MySqlConnections(IConnections):
    """The connection limits, settings and idle timeouts of MySQL and MariaDB.

    The only idle limit is the session's ``wait_timeout``.
    """

    read_only_probe = (
        "SHOW VARIABLES WHERE Variable_name IN "
        "('read_only', 'innodb_read_only', 'tx_read_only', 'transaction_read_only')"
    )

    def query_limits(self, connection: sa.Connection) -> ConnectionLimits:
        return query_limits(connection)

    def store_settings(
        self, engine: sa.Engine, table: sa.Table, *, has_own_pool: bool
    ) -> IStoreSettings:
        return MySqlStoreSettings(engine, has_own_pool=has_own_pool)

    def protect_streams(self, dialect: sa.Dialect) -> None:
        protect_streams(dialect)

    def begin_with_idle_limit(
        self, connection: sa.Connection, seconds: int | None
    ) -> AbstractContextManager[object]:
        return begin_with_wait_timeout(connection, seconds)

    def expiring(self, entries: Iterable[ConnectionPoolEntry]) -> Iterable[ConnectionPoolEntry]:
        return filter(is_expiring, entries)

    def expiry_check_seconds(self, dialect: sa.Dialect) -> float:
        return _CHECK_SECONDS if dialect.driver in DRIVERS else math.inf


@contextlib.contextmanager
def begin_with_wait_timeout(connection: sa.Connection, seconds: int | None) -> Iterator[None]:
    """Like ``Connection.begin``, with an idle limit, or with none.

    MySQL has only a limit for the session, which must last until the locks are released.
    """
    with contextlib.ExitStack() as after_transaction, connection.begin():
        session = session_of(connection)
        resting = original_wait_timeout(connection) if session is None else session.resting_timeout
        limit = resting if seconds is None else min(seconds, resting)
        if limit < resting and (session is None or not session.can_keep(limit)):
            after_transaction.callback(restore_wait_timeout, connection, resting)
        if limit != (resting if session is None else session.wait_timeout):
            set_wait_timeout(connection, limit)
        yield
