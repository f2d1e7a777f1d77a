"""The built-in sender's idle connections, and its background calls."""

import ssl
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

import attrs

from pragmatic_ddd_rocketmq_remoting.connection import Address, Connection

_MAX_IDLE_SECONDS = 60.0  # brokers close a connection after 120 s; firewalls may drop it silently


def in_background[ResultT](work: Callable[[], ResultT]) -> Future[ResultT]:
    """Run ``work`` in a new daemon thread, or in this one if no thread can be started."""
    future: Future[ResultT] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - raised by the future
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="rocketmq-sender", daemon=True).start()
    except RuntimeError:  # the interpreter is shutting down
        run()
    return future


def _close_late(opening: Future[Connection]) -> None:
    if opening.exception() is None:
        opening.result().close()


@attrs.define(eq=False)
class ConnectionPool:
    """Lends each connection to one caller at a time. Thread-safe without a lock."""

    tls: ssl.SSLContext | None
    _idle: dict[Address, deque[tuple[Connection, float]]] = attrs.field(factory=dict, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)

    def take(self, address: Address, deadline: float) -> Connection:
        """Return an idle or new connection, or raise ``OSError`` or ``ValueError``."""
        with suppress(KeyError, IndexError):
            while True:
                connection, expires_at = self._idle[address].pop()
                if time.monotonic() < expires_at and connection.is_reusable():
                    return connection
                connection.close()
        self._close_idle(expired_by=time.monotonic())  # the broker may have a new address
        # In a thread, because resolving a host name has no timeout.
        opening = in_background(lambda: Connection.open(address, deadline, self.tls))
        try:
            return opening.result(deadline - time.monotonic())
        except BaseException:
            opening.add_done_callback(_close_late)
            raise

    def release(self, address: Address, connection: Connection) -> None:
        """Keep a connection that has no request in flight."""
        expires_at = time.monotonic() + _MAX_IDLE_SECONDS
        self._idle.setdefault(address, deque()).append((connection, expires_at))
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """Close the idle connections now, and the others when they are released."""
        self._is_closed = True
        self._close_idle(expired_by=float("inf"))

    def _close_idle(self, *, expired_by: float) -> None:
        for idle in tuple(self._idle.values()):
            with suppress(IndexError):
                while idle[0][1] <= expired_by:
                    idle.popleft()[0].close()
