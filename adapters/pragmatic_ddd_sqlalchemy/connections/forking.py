"""No process forks while a connection is being made, nor while one to a SQLite file is open.

Who makes a connection may hold locks of OpenSSL, which a driver asks for its defaults even where
nothing is encrypted, or that of SQLAlchemy around what an engine does once. A child inherits them
as held, and its first connection waits for ever.

SQLite keeps in memory what this process has locked. A child inherits that memory, but not the
locks: it would take files to be locked by itself, wait for connections that it does not have,
and write without a lock.
"""

import functools
import logging
import threading
import time
from collections.abc import Callable
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy import PoolProxiedConnection
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd.application.process import around_fork, reset_in_child

_logger = logging.getLogger(__name__)

_PATIENCE_SECONDS = 10.0
_POLL_SECONDS = 0.001


@attrs.define(eq=False)
class ForkGate:
    """Holds back a fork until no thread is inside, and threads from going in until it is over.

    One for all engines: a thread that is inside for one of them may need another, and comes in.

    It has no lock: Ctrl-C or a signal handler could keep that held, and every engine waiting.
    Each side first says what it is about to do and then looks at the other, as in Dekker's
    algorithm, so that at least one sees the other.

    Attributes:
        inside: Which thread is inside, by what for. To leave is to take that out, in any thread.
    """

    inside: dict[object, int] = attrs.field(factory=dict, init=False)
    _forking: list[int] = attrs.field(factory=list, init=False)  # threads, in their turn
    _to_close: "WeakSet[sa.Engine]" = attrs.field(factory=WeakSet, init=False)

    def __attrs_post_init__(self) -> None:
        around_fork(before=self._close, after=self._open)
        reset_in_child(self._begin_open)

    def hold_while_connecting(self, engine: sa.Engine) -> None:
        """Hold back a fork while a thread connects; again for the same engine changes nothing."""
        _watch(engine.pool, self, holds_idle_ones=False)

    def hold_while_in_use(self, engine: sa.Engine) -> None:
        """Hold back a fork while connections are in use, and close the idle ones before it."""
        _watch(engine.pool, self, holds_idle_ones=True)
        sa.event.listen(engine, "checkout", lambda _, entry, __: self.enter(entry))
        sa.event.listen(engine, "detach", lambda _, entry: self.inside.pop(entry, None))
        self._to_close.add(engine)

    def enter(self, purpose: object) -> None:
        """Go in, once no fork is pending."""
        me = threading.get_ident()
        # Who is inside may need to come in again to be done: the fork waits for that.
        may_pass = me in self._forking or me in self.inside.copy().values()
        self.inside[purpose] = me
        while self._forking and not may_pass:
            self.inside.pop(purpose, None)
            time.sleep(_POLL_SECONDS)
            self.inside[purpose] = me

    def _close(self) -> None:
        me = threading.get_ident()
        end = time.monotonic() + _PATIENCE_SECONDS
        self._forking.append(me)
        while not self._is_the_turn_of(me):
            if time.monotonic() > end:
                _logger.warning(
                    "the process forks while a connection to a database is being made, or one to "
                    "a SQLite file is in use: unsafe for the child"
                )
                break
            time.sleep(_POLL_SECONDS)
        for engine in list(self._to_close):
            engine.dispose()

    def _is_the_turn_of(self, thread: int) -> bool:
        """Not counting what the thread itself is inside for: it would wait for itself."""
        return self._forking[0] == thread and set(self.inside.copy().values()) <= {thread}

    def _open(self) -> None:
        me = threading.get_ident()
        if me in self._forking:  # not where Ctrl-C came first
            self._forking.remove(me)

    def _begin_open(self) -> None:
        self.inside.clear()
        self._forking.clear()


@functools.cache
def fork_gate() -> ForkGate:
    """Return the gate of this process."""
    return ForkGate()


@attrs.frozen(eq=False, kw_only=True)
class _GatedPool:
    """Methods of a pool, behind the gate; called, it is the pool's ``connect``.

    Attributes:
        gate: Who is told.
        holds_idle_ones: Whether a fork waits as well for who takes a connection that is there.
    """

    gate: ForkGate
    holds_idle_ones: bool
    _connect: Callable[[], PoolProxiedConnection]
    _create: Callable[[ConnectionPoolEntry], DBAPIConnection]
    _take_back: Callable[[ConnectionPoolEntry], None]
    _recreate: Callable[[], sa.Pool]

    def __call__(self) -> PoolProxiedConnection:
        purpose = self, threading.get_ident()
        try:
            if self.holds_idle_ones:
                self.gate.enter(purpose)
            return self._connect()
        finally:
            self.gate.inside.pop(purpose, None)  # one step, which Ctrl-C cannot come into

    def create(self, rec: ConnectionPoolEntry) -> DBAPIConnection:
        """Make a connection. Unless idle ones are held, too, a thread is inside only from here."""
        self.gate.enter((self, threading.get_ident()))
        return self._create(rec)

    def take_back(self, record: ConnectionPoolEntry) -> None:
        """Leave only when a connection is in the pool, where the next fork finds and closes it."""
        inside, purpose = self.gate.inside, object()
        try:
            if record in inside:  # by another name: in the pool, it may be another thread's at once
                inside[purpose] = threading.get_ident()
                del inside[record]
            self._take_back(record)
        finally:
            inside.pop(purpose, None)

    def recreate(self) -> sa.Pool:
        """Return the pool that an engine goes on with when it is disposed of."""
        pool = self._recreate()
        _watch(pool, self.gate, holds_idle_ones=self.holds_idle_ones)
        return pool


def _watch(pool: sa.Pool, gate: ForkGate, *, holds_idle_ones: bool) -> None:
    """Stand before the methods of a pool.

    No event tells that a connection is there with all that listeners do to it. And a listener to
    the engine would have SQLAlchemy look for listeners to everything else.
    """
    if isinstance(pool.connect, _GatedPool):
        return
    gated = _GatedPool(
        gate=gate,
        holds_idle_ones=holds_idle_ones,
        connect=pool.connect,
        create=pool._invoke_creator,  # noqa: SLF001  # SQLAlchemy has no public name for it
        take_back=pool._return_conn,  # noqa: SLF001  # the event "checkin" comes before it
        recreate=pool.recreate,
    )
    vars(pool).update(
        connect=gated,
        _invoke_creator=gated.create,
        _return_conn=gated.take_back,
        recreate=gated.recreate,
    )
