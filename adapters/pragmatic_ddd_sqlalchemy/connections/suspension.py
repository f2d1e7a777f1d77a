"""Has the server end a store transaction whose process is frozen or has vanished.

Such a process would keep its rows locked, and no relay could take them over. The limit is the
timeout of the store call, after which a running process would have ended the transaction itself.
A shorter limit that the application or the server has set stays in effect.
"""

import contextlib
import math
from collections.abc import Iterator
from contextlib import AbstractContextManager

import sqlalchemy as sa

from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd_sqlalchemy.connections.mysql_sessions import (
    original_wait_timeout,
    restore_wait_timeout,
    session_of,
    set_wait_timeout,
)
from pragmatic_ddd_sqlalchemy.connections.timeouts import suspension_limit

_MAX_SECONDS = 86_400  # within the range of both servers' settings
_POSTGRESQL_LIMIT = """SELECT {marker}, CASE
    WHEN CAST(current_setting('idle_in_transaction_session_timeout') AS interval)
        NOT BETWEEN '1ms' AND '{seconds:d}s'
    THEN set_config('idle_in_transaction_session_timeout', '{seconds:d}s', true) END"""


def begin_with_idle_limit(connection: sa.Connection) -> AbstractContextManager[object]:
    """Like ``Connection.begin``, with the limit of the current store call, if there is one."""
    call = current_store_call.get()
    seconds = None if call is None else min(math.ceil(call.timeout.total_seconds()), _MAX_SECONDS)
    if connection.dialect.name in ("mysql", "mariadb"):
        return begin_on_mysql(connection, seconds)
    if connection.dialect.name == "postgresql" and seconds is not None:
        return _begin_on_postgresql(connection, seconds)
    return connection.begin()


@contextlib.contextmanager
def begin_on_mysql(connection: sa.Connection, seconds: int | None) -> Iterator[None]:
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


@contextlib.contextmanager
def _begin_on_postgresql(connection: sa.Connection, seconds: int) -> Iterator[None]:
    with connection.begin():
        marker = suspension_limit(seconds)
        connection.exec_driver_sql(_POSTGRESQL_LIMIT.format(marker=marker, seconds=seconds))
        yield
