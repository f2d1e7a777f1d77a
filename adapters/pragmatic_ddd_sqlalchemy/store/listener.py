"""PostgreSQL's LISTEN: wakes a relay when another process has stored rows.

A connection that only listens cannot tell a quiet outbox from a dead network or a pooler that drops
notifications. After a silence, the listener therefore has a notification sent over another
connection, and reconnects if that one does not arrive.
"""

import asyncio
import contextlib
import logging
import selectors
import time
from collections.abc import Callable
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.util import concurrency

from pragmatic_ddd.application.threads import JoinableThread, WakeUp
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection
from pragmatic_ddd_sqlalchemy.connections.store_pool import StorePool
from pragmatic_ddd_sqlalchemy.connections.timeouts import interruptible
from pragmatic_ddd_sqlalchemy.event_loops import sleep
from pragmatic_ddd_sqlalchemy.store.notifications import (
    CLOSE_SECONDS,
    MIN_INTERVAL_SECONDS,
    Failures,
    Notifier,
    channel_of,
    store_call,
)

_logger = logging.getLogger(__name__)

_PROBE_AFTER_SECONDS = 30.0
_PROBE_TIMEOUT_SECONDS = 10.0
_STOP_CHECK_SECONDS = 0.1

# Waits up to the given seconds, discards all notifications received, and returns whether any were.
Receive = Callable[[float], bool]


def check_can_listen(engine: sa.Engine) -> None:
    """Raise ``ConfigurationError`` unless a background thread can wait for notifications."""
    dialect = engine.dialect
    if dialect.name != "postgresql" or dialect.driver not in _SUBSCRIBE:
        problem = (
            "outbox.notify (notify=True) needs PostgreSQL with psycopg, psycopg2 or asyncpg, got "
            f"{dialect.name}+{dialect.driver}: turn it off, and lower outbox.poll-interval instead"
        )
        raise ConfigurationError([problem])
    if has_single_connection(engine):  # the notifier would commit another thread's transaction
        problem = (
            "outbox.notify (notify=True) needs more than one connection, got an engine with "
            f"{type(engine.pool).__name__}: turn it off, or use a different pool class"
        )
        raise ConfigurationError([problem])


@attrs.define(eq=False)
class Listener:
    """Listens in a background thread, on a connection outside the pools, during a ``with`` block.

    Attributes:
        engine: The store's engine.
        table: The outbox table.
        notifier: Sends the probes.
        wake: Called after notifications, and after each connect because some may have been missed.
    """

    engine: sa.Engine
    table: sa.Table
    notifier: Notifier
    wake: Callable[[], None]
    _is_stopping: bool = attrs.field(default=False, init=False)
    _wake_up: WakeUp = attrs.field(factory=WakeUp, init=False)
    _failures: Failures = attrs.field(
        factory=lambda: Failures("listening for outbox notifications"), init=False
    )
    _thread: JoinableThread = attrs.field(init=False)

    def __enter__(self) -> None:
        self._thread = JoinableThread("outbox-listener", self._run)
        try:
            self._thread.start()
        except RuntimeError as error:
            _logger.warning("cannot listen for notifications, so the relay only polls: %s", error)

    def __exit__(self, *_: object) -> None:
        self._is_stopping = True
        self._wake_up.notify()
        self._thread.join(CLOSE_SECONDS)  # a thread that is still connecting ends by itself
        self.notifier.close()

    def _run(self) -> None:
        with contextlib.closing(StorePool(self.engine, is_separate=True)) as pool:
            while not self._is_stopping:
                try:
                    pool.run(self._listen)
                except Exception as error:  # noqa: BLE001  # the thread's outermost frame
                    if not self._is_stopping:
                        self._wake_up.sleep(self._failures.record(error))

    def _listen(self, engine: sa.Engine) -> None:
        with store_call() as watch, interruptible(engine), contextlib.ExitStack() as stack:
            with watch:
                connection = stack.enter_context(engine.connect())
                stack.callback(connection.invalidate)  # closes it without waiting for the server
                channel = channel_of(self.table, connection)
                connection.exec_driver_sql(f"LISTEN {channel}")
                connection.commit()
                subscribe = _SUBSCRIBE[engine.dialect.driver]
                receive = subscribe(connection.connection.driver_connection, channel)
            self.wake()
            self._forward(receive)

    def _forward(self, receive: Receive) -> None:
        while not self._is_stopping:
            self.notifier.request()
            if not self._receive_within(receive, _PROBE_TIMEOUT_SECONDS):
                raise TimeoutError(
                    f"a test notification did not arrive within {_PROBE_TIMEOUT_SECONDS:g} s. If "
                    "the relay connects through a pooler in transaction mode, connect it directly"
                )
            self._failures.reset()
            while self._receive_within(receive, _PROBE_AFTER_SECONDS):
                pass

    def _receive_within(self, receive: Receive, seconds: float) -> bool:
        end = time.monotonic() + seconds
        while not self._is_stopping and time.monotonic() < end:
            if receive(_STOP_CHECK_SECONDS):
                self.wake()
                sleep(MIN_INTERVAL_SECONDS)
                return True
        return False


def _psycopg(connection: Any, _channel: str) -> Receive:  # noqa: ANN401  # an optional driver
    # stop_after is a minimum: the iterator also yields the rest of what it has read.
    def receive(seconds: float) -> bool:
        notifications = connection.notifies(timeout=seconds, stop_after=1)
        if hasattr(notifications, "__aiter__"):
            return concurrency.await_only(is_any(notifications))
        return bool(list(notifications))

    async def is_any(notifications: Any) -> bool:  # noqa: ANN401
        return bool([one async for one in notifications])

    return receive


def _psycopg2(connection: Any, _channel: str) -> Receive:  # noqa: ANN401  # an optional driver
    def receive(seconds: float) -> bool:
        with selectors.DefaultSelector() as selector:
            selector.register(connection, selectors.EVENT_READ)
            if selector.select(seconds):
                connection.poll()
        has_received = bool(connection.notifies)
        connection.notifies.clear()
        return has_received

    return receive


def _asyncpg(connection: Any, channel: str) -> Receive:  # noqa: ANN401  # an optional driver
    received = asyncio.Event()
    concurrency.await_only(connection.add_listener(channel, lambda *_: received.set()))

    async def receive(seconds: float) -> bool:
        if connection.is_closed():
            raise ConnectionError("the connection was closed")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await received.wait()
        has_received = received.is_set()
        received.clear()
        return has_received

    return lambda seconds: concurrency.await_only(receive(seconds))


_SUBSCRIBE = {"psycopg": _psycopg, "psycopg2": _psycopg2, "asyncpg": _asyncpg}
