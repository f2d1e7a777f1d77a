"""Calls the methods of a ``BrokerAdapter``, and replaces its connection when that fails.

One thread connects and disconnects. Other calls fail at once while there is no connection, so an
outage never makes a send wait. Connections are numbered, because a broker may reuse the handle of
a message on the next connection, where it would acknowledge another message.
"""

import asyncio
import concurrent.futures
import datetime as dt
import inspect
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Final, cast

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.loop_factory import LoopThread
from pragmatic_ddd.application.background.periodic import Reminder
from pragmatic_ddd.application.background.threads import WakeUp, join_all, start_thread
from pragmatic_ddd.application.logs.log_lines import describe_error
from pragmatic_ddd.errors import SourceUnavailableError

_logger = get_logger(__name__)

# How long a coroutine may take to end after it was cancelled.
CANCELLATION_MARGIN: Final = dt.timedelta(seconds=1)
_MIN_RECONNECT_SECONDS: Final = 0.1
_MAX_RECONNECT_SECONDS: Final = 2.0


class NotConnectedError(SourceUnavailableError):
    """The method was not called, because there is no connection."""


class ConnectionLostError(SourceUnavailableError):
    """The connection failed during the call, which may have had its effect."""


@attrs.frozen(eq=False)
class _Call:
    name: str
    connection: int
    deadline: float


@attrs.define(eq=False, kw_only=True)
class AdapterConnection:
    """The successive connections of one adapter, from ``open`` to ``close``. Thread-safe.

    Attributes:
        name: Names the broker in errors, logs and thread names.
        connect: The adapter's method.
        disconnect: The adapter's method.
        connection_errors: The exceptions, besides ``OSError``, that mean a failed connection.
        timeout: The limit of one call.
        number: The number of the current connection, or ``None`` while there is none.
        problem: Why there is none.
    """

    name: str
    connect: Callable[[], Awaitable[None] | None]
    disconnect: Callable[[], Awaitable[None] | None]
    connection_errors: tuple[type[Exception], ...]
    timeout: dt.timedelta
    number: int | None = attrs.field(default=None, init=False)
    problem: str = attrs.field(default="connecting takes longer than the timeout", init=False)
    _retries: bool = attrs.field(default=True, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _calls: set[_Call] = attrs.field(factory=set, init=False)
    _changed: threading.Condition = attrs.field(factory=threading.Condition, init=False)
    _has_tried: WakeUp = attrs.field(factory=WakeUp, init=False)
    _wake_up: WakeUp = attrs.field(factory=WakeUp, init=False)
    _thread: threading.Thread | None = attrs.field(default=None, init=False)
    _loop_thread: LoopThread = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._loop_thread = LoopThread(f"{self.name} event loop")  # a blocking adapter needs none

    def open(self, *, retries: bool = True) -> None:
        """Wait for the first attempt to connect. Its failure is in ``problem``, and not raised.

        Args:
            retries: Whether to log a failed attempt, and to repeat it until one succeeds.
        """
        self._retries = retries
        self._thread = start_thread(f"{self.name} connection", self._maintain)
        self._has_tried.sleep(self._longest_call.total_seconds())

    def close(self) -> None:
        """Wait for the running calls, and disconnect, in bounded time. Idempotent."""
        self._is_closed = True
        self._wake_up.notify()
        if self._thread is not None:
            join_all(2 * self._longest_call, [self._thread])

    def current(self) -> int:
        """Return the number of the current connection, or raise ``NotConnectedError``."""
        if (number := self.number) is None:
            raise NotConnectedError(f"not connected to {self.name}: {self.problem}")
        return number

    def overdue_call(self, *, on: int | None = None) -> str | None:
        """Describe a blocking call that has outlasted the timeout, on one connection or on any."""
        with self._changed:
            for call in self._calls:
                if on in (None, call.connection) and time.monotonic() > call.deadline:
                    return f"{call.name} has not returned within {self.timeout.total_seconds():g} s"
        return None

    def call[T](
        self, method: Callable[..., Awaitable[T] | T], *arguments: object, on: int | None = None
    ) -> T:
        """Call one of the adapter's methods, and return its result.

        Args:
            method: The method.
            *arguments: Its arguments.
            on: The only connection that the call may use.

        Raises:
            NotConnectedError: The method was not called.
            ConnectionLostError: It raised a connection error, or timed out.
            SourceUnavailableError: It raised another exception.
        """
        with self._changed:
            number = self.current()
            if on not in (None, number):
                raise NotConnectedError(f"the connection to {self.name} has been replaced")
            deadline = time.monotonic() + self._longest_call.total_seconds()
            call = _Call(getattr(method, "__name__", "a call"), number, deadline)
            self._calls.add(call)
        try:
            return self._run(method, *arguments)
        except Exception as error:
            reason = _describe(error)
            if isinstance(error, (OSError, *self.connection_errors)):
                self.drop(number, reason)
            if self.number != number:  # it may have failed because of another call's outage
                raise ConnectionLostError(
                    f"the connection to {self.name} failed: {reason}"
                ) from error
            raise SourceUnavailableError(reason) from error
        finally:
            with self._changed:
                self._calls.remove(call)
                self._changed.notify_all()

    def drop(self, number: int, reason: str) -> None:
        """Stop using a connection, and have it replaced."""
        with self._changed:
            if self.number != number:
                return
            self.problem = reason
            self.number = None
        self._wake_up.notify()

    @property
    def _longest_call(self) -> dt.timedelta:
        return self.timeout + CANCELLATION_MARGIN

    def _maintain(self) -> None:
        number = 0
        backoff_seconds = _MIN_RECONNECT_SECONDS
        reminder = Reminder()
        while not self._is_closed:
            try:
                self._run(self.connect)
            except BaseException as error:  # noqa: BLE001  # reported; the thread must survive
                self.problem = _describe(error)
                self._has_tried.notify()
                if not self._retries:
                    break
                if reminder.take():
                    _logger.warning("cannot connect to %s; retrying: %s", self.name, self.problem)
                backoff_seconds = min(2 * backoff_seconds, _MAX_RECONNECT_SECONDS)
            else:
                number += 1
                backoff_seconds = _MIN_RECONNECT_SECONDS
                reminder.reset()
                self._use(number)
            if not self._is_closed:
                self._wake_up.sleep(backoff_seconds)
        self._has_tried.notify()
        self._loop_thread.stop()

    def _use(self, number: int) -> None:
        """Offer a new connection until it is dropped or closed, and then disconnect."""
        self.number = number
        self._has_tried.notify()
        while self.number == number and not self._is_closed:
            self._wake_up.sleep(self.timeout.total_seconds())
            # A blocking call cannot be cancelled, but closing its socket usually ends it.
            if overdue := self.overdue_call(on=number):
                _logger.warning("reconnecting to %s: %s; give it a timeout", self.name, overdue)
                self.drop(number, overdue)
        with self._changed:
            has_failed = self.number is None
            if not has_failed:
                self.problem = "the event manager has been shut down"
                self.number = None
            self._changed.wait_for(
                lambda: all(call.connection != number for call in self._calls),
                self._longest_call.total_seconds(),
            )
        try:
            self._run(self.disconnect)
        except BaseException as error:  # noqa: BLE001  # normal after an outage, which was reported
            level = logging.DEBUG if has_failed else logging.WARNING
            _logger.log(level, "cannot disconnect from %s: %s", self.name, _describe(error))

    def _run[T](self, method: Callable[..., Awaitable[T] | T], *arguments: object) -> T:
        result = method(*arguments)
        if not inspect.isawaitable(result):
            return result
        call = cast("Awaitable[T]", result)
        future = asyncio.run_coroutine_threadsafe(self._bounded(call), self._loop_thread.loop)
        try:
            return future.result(self._longest_call.total_seconds())
        except concurrent.futures.CancelledError as error:
            raise ConnectionError("the client has cancelled the call") from error
        finally:
            future.cancel()

    async def _bounded[T](self, call: Awaitable[T]) -> T:
        seconds = self.timeout.total_seconds()
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                return await call
        except TimeoutError as error:
            if limit.expired():
                raise TimeoutError(f"no response within {seconds:g} s") from error
            raise


def _describe(error: BaseException) -> str:
    return describe_error(error)
