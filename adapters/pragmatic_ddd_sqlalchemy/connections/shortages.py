"""Closes the connections that the library can do without, when the server refuses a new one.

Those are an optional listener's, and all but one in each pool of a store. The last one stays,
because handlers that took it would keep the worker from renewing their leases.

The pools grow again after 30 s without a refusal. The listener returns after one to two minutes,
and waits twice as long each time, up to an hour. With psycopg and psycopg2, a refusal is recognized
only if the server's messages are in English, because a failed connect has no error code.
"""

import math
from collections.abc import Callable
from time import monotonic
from typing import Protocol
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.errors import is_too_many_connections
from pragmatic_ddd_sqlalchemy.primitives.event_loops import sleep

_LASTS_SECONDS = 30.0
# The server counts a closed connection until its session has ended.
_CLOSING_SECONDS = 1.0
_RETRY_SECONDS = 0.05


class IConnectionHolder(Protocol):
    """Keeps connections that it can do without."""

    def close_spare_connections(self) -> bool:
        """Begin to close them, from any thread. Return whether there were any."""


@attrs.define(eq=False)
class Shortage:
    """The refused connections of one engine in this process. Thread-safe."""

    # Unlike a WeakSet, it can be copied while another thread adds to it.
    _holders: WeakKeyDictionary[IConnectionHolder, None] = attrs.Factory(WeakKeyDictionary)
    _refused_at: float = -math.inf
    _freed_at: float = -math.inf

    @property
    def is_current(self) -> bool:
        """Whether a connection was refused recently."""
        return monotonic() - self._refused_at < _LASTS_SECONDS

    def add_holder(self, holder: IConnectionHolder) -> None:
        """Include this holder in each refusal, for as long as it exists."""
        self._holders[holder] = None

    def note_refusal(self) -> None:
        """Have all holders close their spare connections."""
        self._refused_at = monotonic()
        for reference in self._holders.keyrefs():
            if (holder := reference()) is not None and holder.close_spare_connections():
                self._freed_at = monotonic()

    def connect[T](self, connect: Callable[[], T]) -> T:
        """Call ``connect``, and again if it is refused while the holders close connections."""
        deadline = monotonic() + 2 * _CLOSING_SECONDS
        while True:
            try:
                return connect()
            except Exception as error:
                if not is_too_many_connections(error):
                    raise
                self.note_refusal()
                if monotonic() > min(self._freed_at + _CLOSING_SECONDS, deadline):
                    raise
            sleep(_RETRY_SECONDS)


_by_dialect: WeakKeyDictionary[sa.Dialect, Shortage] = WeakKeyDictionary()


def shortage_of(engine: sa.Engine) -> Shortage:
    """Return the record that an engine shares with its views and copies."""
    return _by_dialect.setdefault(engine.dialect, Shortage())
