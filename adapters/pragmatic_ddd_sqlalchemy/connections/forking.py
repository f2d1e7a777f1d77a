"""Fork safety: delays a fork while a thread is connecting or a SQLite file is in use.

A connecting thread may hold SQLAlchemy's first-connect lock, or OpenSSL locks, which drivers take
even for unencrypted connections. A child would inherit them locked, and its first connection would
hang.

SQLite tracks the process's file locks in memory. A child inherits that record but not the locks, so
it would wait for connections that it does not have, and write without a lock.

After ten seconds, the fork logs a warning and proceeds, and that child should not use the database.
An ``AsyncEngine`` on SQLite must be disposed of before a fork.
"""

import functools
import threading
import time
from collections.abc import Callable
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy import PoolProxiedConnection
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.process import around_fork, reset_in_child
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import is_wrapped, wrap_method

_misuse = MisuseLog(__name__)

_MAX_WAIT_SECONDS = 10.0
_POLL_SECONDS = 0.001


@attrs.define(eq=False)
class ForkGate:
    """Delays a fork until no thread is inside the gate, and keeps threads out until it is done.

    All engines share one reentrant gate, because a thread that is using one engine may need
    another.

    The gate has no lock, since Ctrl-C or a signal handler could leave it held and block every
    engine. As in Dekker's algorithm, each side announces its intent before it checks the other, so
    at least one of them sees the other.

    Attributes:
        inside: The ids of the threads inside, by purpose. Any thread may remove an entry.
    """

    inside: dict[object, int] = attrs.field(factory=dict, init=False)
    _forking: list[int] = attrs.field(factory=list, init=False)  # a queue of thread ids
    _to_close: WeakSet[sa.Engine] = attrs.field(factory=WeakSet, init=False)

    def __attrs_post_init__(self) -> None:
        around_fork(before=self._close, after=self._open)
        reset_in_child(self._reset)

    def hold_while_connecting(self, engine: sa.Engine) -> None:
        """Delay forks while a thread is connecting. Idempotent."""
        _watch(engine.pool, self, gates_checkouts=False)

    def hold_while_in_use(self, engine: sa.Engine) -> None:
        """Delay forks while connections are in use, and close idle ones before each fork."""
        _watch(engine.pool, self, gates_checkouts=True)
        add_listener(engine, "checkout", lambda _, entry, __: self.enter(entry))
        add_listener(engine, "detach", lambda _, entry: self.inside.pop(entry, None))
        if not engine.dialect.is_async:  # only their event loop can close async connections
            self._to_close.add(engine)

    def enter(self, purpose: object) -> None:
        """Enter the gate as soon as no fork is pending."""
        me = threading.get_ident()
        # A thread that is already inside may have to enter again to finish. The fork waits for it.
        may_pass = me in self._forking or me in self.inside.copy().values()
        self.inside[purpose] = me
        while self._forking and not may_pass:
            self.inside.pop(purpose, None)
            time.sleep(_POLL_SECONDS)
            self.inside[purpose] = me

    def _close(self) -> None:
        me = threading.get_ident()
        end = time.monotonic() + _MAX_WAIT_SECONDS
        self._forking.append(me)
        while not self._may_fork(me):
            if time.monotonic() > end:
                _misuse.always("unsafe-fork").warn(
                    "the process forks while a database connection is being opened or a SQLite "
                    "connection is in use; this is unsafe for the child"
                )
                break
            time.sleep(_POLL_SECONDS)
        for engine in list(self._to_close):
            engine.dispose()

    def _may_fork(self, thread: int) -> bool:
        """Return whether the thread may fork. Its own entries are ignored to avoid a deadlock."""
        return self._forking[0] == thread and set(self.inside.copy().values()) <= {thread}

    def _open(self) -> None:
        me = threading.get_ident()
        if me in self._forking:  # Ctrl-C may have interrupted _close
            self._forking.remove(me)

    def _reset(self) -> None:
        self.inside.clear()
        self._forking.clear()


@functools.cache
def fork_gate() -> ForkGate:
    """Return the gate of this process."""
    return ForkGate()


@attrs.frozen(eq=False, kw_only=True)
class _GatedPool:
    """The callbacks around a pool's methods.

    Attributes:
        gate: The gate to enter.
        gates_checkouts: Whether checking out an existing connection also delays a fork.
    """

    gate: ForkGate
    gates_checkouts: bool

    def connect(self, proceed: Callable[[], PoolProxiedConnection]) -> PoolProxiedConnection:
        purpose = self, threading.get_ident()
        try:
            if self.gates_checkouts:
                self.gate.enter(purpose)
            return proceed()
        finally:
            self.gate.inside.pop(purpose, None)  # atomic, so Ctrl-C cannot interrupt it

    def create(
        self, proceed: Callable[[ConnectionPoolEntry], DBAPIConnection], record: ConnectionPoolEntry
    ) -> DBAPIConnection:
        """Enter the gate and open a connection. ``connect`` leaves the gate."""
        self.gate.enter((self, threading.get_ident()))
        return proceed(record)

    def check_in(
        self, proceed: Callable[[ConnectionPoolEntry], None], record: ConnectionPoolEntry
    ) -> None:
        """Leave the gate only once the connection is pooled, where the next fork can close it."""
        inside, purpose = self.gate.inside, object()
        try:
            if record in inside:  # change the key: another thread may check the record out at once
                inside[purpose] = threading.get_ident()
                del inside[record]
            proceed(record)
        finally:
            inside.pop(purpose, None)

    def recreate(self, proceed: Callable[[], sa.Pool]) -> sa.Pool:
        """Gate the replacement pool that ``Engine.dispose`` creates."""
        pool = proceed()
        _watch(pool, self.gate, gates_checkouts=self.gates_checkouts)
        return pool


def _watch(pool: sa.Pool, gate: ForkGate, *, gates_checkouts: bool) -> None:
    if is_wrapped(pool, "connect"):
        return
    gated = _GatedPool(gate=gate, gates_checkouts=gates_checkouts)
    # First, because it leaves the gate that another thread may enter through ``create``.
    wrap_method(pool, "connect", gated.connect)
    wrap_method(pool, "_invoke_creator", gated.create)
    wrap_method(pool, "_return_conn", gated.check_in)
    wrap_method(pool, "recreate", gated.recreate)
