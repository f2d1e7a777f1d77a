"""Recovery after a failover: pooled connections to the old primary are replaced.

A demoted primary keeps its connections open and rejects writes, with the same error as a write in
the application's own READ ONLY transaction. The error alone therefore invalidates nothing. After
it, each pooled connection is probed once at its next checkout and replaced only if it is read-only.
"""

import contextlib
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
from pragmatic_ddd_sqlalchemy.errors import (
    causes_of,
)
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener

_CHECKED = "pragmatic_ddd.read_only_errors"
_WRITABLE_VALUES = frozenset(
    {"off", "OFF", ""}
)  # the last is the file name of an in-memory database

_watched: WeakSet[sa.Dialect] = WeakSet()


def enable_failover(engine: sa.Engine) -> None:
    """Make the engine's pool replace connections that can no longer write. Idempotent."""
    if engine.dialect in _watched:
        return
    _watched.add(engine.dialect)
    backend = find_backend(engine.dialect.name)
    probe = None if backend is None else backend.connections.read_only_probe
    check = _ReadOnlyCheck(probe, engine.dialect.loaded_dbapi.Error)
    add_listener(engine, "handle_error", check.on_error)
    add_listener(engine, "connect", check.on_connect)
    add_listener(engine, "checkout", check.on_checkout)


@attrs.define(eq=False)
class _ReadOnlyCheck:
    """Probes the connections that were opened before the engine's latest read-only error."""

    probe: str | None
    driver_error: type[Exception]
    errors: int = 0

    def on_error(self, context: ExceptionContext) -> None:
        causes = causes_of(context.sqlalchemy_exception)
        if Cause.READ_ONLY in causes:
            self.errors += 1
        elif Cause.PACKET_TOO_LARGE in causes:
            context.is_disconnect = True
            context.invalidate_pool_on_disconnect = False

    def on_connect(self, _: DBAPIConnection, entry: ConnectionPoolEntry) -> None:
        entry.info[_CHECKED] = None  # accepted at its first checkout, even if read-only

    def on_checkout(
        self, connection: DBAPIConnection, entry: ConnectionPoolEntry, _: object
    ) -> None:
        checked, errors = entry.info.get(_CHECKED, 0), self.errors
        if checked == errors:
            return
        if checked is not None and not self._is_writable(connection):
            raise DisconnectionError("the pooled connection is read-only")
        entry.info[_CHECKED] = errors

    def _is_writable(self, connection: DBAPIConnection) -> bool:
        if self.probe is None:
            return False
        try:
            with contextlib.closing(connection.cursor()) as cursor:
                cursor.execute(self.probe)
                rows = cursor.fetchall()
            connection.rollback()
        except self.driver_error:
            return False
        return all(row[-1] in _WRITABLE_VALUES for row in rows)
