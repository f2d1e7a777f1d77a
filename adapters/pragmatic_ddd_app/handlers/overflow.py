"""Warns if handlers keep opening connections that the pool closes again after their use."""

import time
from collections import deque
from collections.abc import Callable

import attrs
import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of

_misuse = MisuseLog(__name__)

_MAX_CONNECTIONS = 20
_WINDOW_SECONDS = 60.0


@attrs.define(eq=False)
class OverflowCounter:
    """Counts the overflow connections of handlers. Thread-safe.

    The count is approximate, because another thread may use the pool before the handler does.

    Attributes:
        engine: The handlers' engine.
        handlers: How many handlers with a session may run concurrently.
        monotonic: The clock, in seconds.
    """

    engine: sa.Engine
    handlers: int
    monotonic: Callable[[], float] = time.monotonic
    _opened_at: deque[float] = attrs.field(
        factory=lambda: deque(maxlen=_MAX_CONNECTIONS), init=False
    )
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    def before_checkout(self) -> None:
        """Count the connection that a handler is about to take, if it will be an overflow."""
        pool = self.engine.pool
        if not isinstance(pool, sa.QueuePool) or pool.checkedin():
            return
        in_use = pool.checkedout()
        # A pool of size 0 keeps every connection, and a full pool opens none.
        if not 0 < pool.size() <= in_use or in_use == capacity_of(self.engine):
            return
        now = self.monotonic()
        self._opened_at.append(now)
        if len(self._opened_at) == _MAX_CONNECTIONS and now - self._opened_at[0] <= _WINDOW_SECONDS:
            self._misuse.once("pool-overflow", "handlers").warn(
                "handlers have opened %d database connections within a minute, because the "
                "engine's pool keeps only %d: raise pool_size to at least %d",
                _MAX_CONNECTIONS,
                pool.size(),
                max(self.handlers, in_use + 1),
            )
