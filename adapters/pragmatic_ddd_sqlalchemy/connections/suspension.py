"""Has the server end a store transaction whose process is frozen or has vanished.

Such a process would keep its rows locked, and no relay could take them over. The limit is the
timeout of the store call, after which a running process would have ended the transaction itself.
A shorter limit that the application or the server has set stays in effect.

PostgreSQL's limit does not apply in the middle of a statement, so a relay with the same database
user terminates such a session when it cannot claim any due row. SQLite has no limit, and neither do
direct calls of the store, such as ``replay`` and ``skip``.
"""

import math
from contextlib import AbstractContextManager

import sqlalchemy as sa

from pragmatic_ddd.ports.outbox import current_store_call
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of

_MAX_SECONDS = 86_400  # within the range of both servers' settings


def begin_with_idle_limit(connection: sa.Connection) -> AbstractContextManager[object]:
    """Like ``Connection.begin``, with the limit of the current store call, if there is one."""
    call = current_store_call.get()
    seconds = None if call is None else min(math.ceil(call.timeout.total_seconds()), _MAX_SECONDS)
    return backend_of(connection.dialect).connections.begin_with_idle_limit(connection, seconds)
