"""Has the server end a store transaction whose process is frozen or has vanished.

Such a process would keep its rows locked, and no relay could take them over. The limit is the
timeout of the store call, after which a running process would have ended the transaction itself.
A shorter limit that the application or the server has set stays in effect.
"""

import contextlib
import math
from collections.abc import Iterator

import sqlalchemy as sa

from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd_sqlalchemy.connections.limits import limits_of
from pragmatic_ddd_sqlalchemy.connections.timeouts import suspension_limit

_MAX_SECONDS = 86_400  # within the range of both servers' settings
_POSTGRESQL_LIMIT = """SELECT {marker}, CASE
    WHEN CAST(current_setting('idle_in_transaction_session_timeout') AS interval)
        NOT BETWEEN '1ms' AND '{seconds:d}s'
    THEN set_config('idle_in_transaction_session_timeout', '{seconds:d}s', true) END"""
_MYSQL_LIMIT = "SET SESSION wait_timeout = {seconds:d}"


@contextlib.contextmanager
def begin_with_idle_limit(connection: sa.Connection) -> Iterator[None]:
    """Like ``Connection.begin``, with the limit of the current store call, if there is one."""
    call = current_store_call.get()
    with contextlib.ExitStack() as after_transaction, connection.begin():
        if call is not None:
            seconds = min(math.ceil(call.timeout.total_seconds()), _MAX_SECONDS)
            original = limits_of(connection).wait_timeout_seconds
            if connection.dialect.name == "postgresql":
                marker = suspension_limit(seconds)
                connection.exec_driver_sql(_POSTGRESQL_LIMIT.format(marker=marker, seconds=seconds))
            elif original is not None and original > seconds:
                # MySQL has only a limit for the session, which the application may use next.
                after_transaction.callback(_restore_wait_timeout, connection, original)
                connection.exec_driver_sql(_MYSQL_LIMIT.format(seconds=seconds))
        yield


def _restore_wait_timeout(connection: sa.Connection, seconds: int) -> None:
    """Use the driver's cursor, because SQLAlchemy would begin another transaction."""
    if connection.invalidated:
        return
    try:
        with contextlib.closing(connection.connection.cursor()) as cursor:
            cursor.execute(_MYSQL_LIMIT.format(seconds=seconds))
    except BaseException as error:
        connection.invalidate(error)
        if not isinstance(error, Exception):  # a lost connection does not undo the commit
            raise
