"""PostgreSQL's NOTIFY, as a hint to relays in other processes that rows are due.

::

    writer's COMMIT ──▶ notifier thread ──NOTIFY──▶ PostgreSQL ──▶ listener thread ──▶ relay

The NOTIFY is not part of the writer's transaction. There it would serialize the commits of all
writers on one server-wide lock, which is held while the WAL is flushed. It would also fail the
commit when the notification queue is full, and rule out PREPARE TRANSACTION. In return, a hint can
be lost, which only leaves its rows to the next poll.
"""

import contextlib
import datetime as dt
import logging
import threading
import time
from collections.abc import Iterator
from weakref import WeakSet

import attrs
import sqlalchemy as sa
from sqlalchemy.pool import ConnectionPoolEntry

from pragmatic_ddd.application.outbox.backoff import Backoff
from pragmatic_ddd.application.outbox.delivery.timeouts import Watch, watchdog
from pragmatic_ddd.application.process import call_at_exit, reset_in_child
from pragmatic_ddd.application.threads import WakeUp, start_thread
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.outbox import StoreCall, current_store_call
from pragmatic_ddd_sqlalchemy.backends.interfaces.notifications import INotifications
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.connections.engine import has_single_connection
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_logger = logging.getLogger(__name__)

# Commits within this time share a notification, and notifications a relay round.
MIN_INTERVAL_SECONDS = 0.01
# A notification costs about as much as a small transaction, so a busy writer sends fewer.
_MAX_INTERVAL_SECONDS = 0.1
CLOSE_SECONDS = 1.0
_TIMEOUT = dt.timedelta(seconds=10)
_IDLE_SECONDS = 5.0
_BACKOFF = Backoff(base=dt.timedelta(milliseconds=500), cap=dt.timedelta(seconds=30))
_OWED = "pragmatic_ddd.owed_notifications"
_watched: "WeakSet[sa.Dialect]" = WeakSet()


def notifications_of(engine: sa.Engine) -> INotifications:
    """Return the notifications of an engine's database.

    Raises:
        ConfigurationError: A background thread cannot wait for them with this engine.
    """
    dialect = engine.dialect
    notifications = backend_of(dialect).notifications
    if notifications is None or dialect.driver not in notifications.drivers:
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
    return notifications


@contextlib.contextmanager
def store_call(timeout: dt.timedelta | None = None) -> Iterator[Watch]:
    """Run a block as a ``StoreCall``, and yield a watch that interrupts it when it is overdue."""
    call = StoreCall(timeout=timeout or _TIMEOUT, batch_bytes=0)
    seconds = call.timeout.total_seconds()

    def interrupt() -> float:
        if call.interrupt is not None:
            call.interrupt()
        return seconds

    token = current_store_call.set(call)
    try:
        yield watchdog().watching(seconds, interrupt)
    finally:
        current_store_call.reset(token)


@attrs.define(eq=False)
class Failures:
    """Logs the start and the end of a series of failures, and computes the backoff.

    Attributes:
        action: What is being tried, for the log.
    """

    action: str
    _in_a_row: int = attrs.field(default=0, init=False)

    def record(self, error: Exception) -> float:
        """Log a failure and return the seconds until the next attempt."""
        self._in_a_row += 1
        _logger.log(
            logging.WARNING if self._in_a_row == 1 else logging.DEBUG,
            "%s failed and will be retried; until then, events wait for the next poll: %s",
            self.action,
            str(getattr(error, "orig", error)) or type(error).__name__,
        )
        return _BACKOFF.delay(self._in_a_row).total_seconds()

    def reset(self) -> None:
        """Note a success."""
        if self._in_a_row:
            _logger.info("%s has recovered after %d failures", self.action, self._in_a_row)
        self._in_a_row = 0


@attrs.define(eq=False)
class Notifier:
    """Sends notifications from a background thread, which ends when it is idle. Thread-safe.

    Attributes:
        transactions: The store's transactions.
        notifications: Those of the store's database.

    Raises:
        ConfigurationError: The engine does not support notifications.
    """

    transactions: StoreTransactions
    notifications: INotifications = attrs.field(init=False)
    _is_requested: bool = attrs.field(init=False)
    _is_closing: bool = attrs.field(init=False)
    _has_exit_hook: bool = attrs.field(init=False)
    _wake_up: WakeUp = attrs.field(init=False)
    _running: threading.Lock = attrs.field(init=False)  # held for the life of the thread

    def __attrs_post_init__(self) -> None:
        engine = self.transactions.engine
        self.notifications = notifications_of(engine)
        self._reset()
        reset_in_child(self._reset)
        # event.contains() goes by id(), which a new engine can share with a collected one.
        if engine.dialect not in _watched:
            _watched.add(engine.dialect)
            sa.event.listen(engine, "checkin", _on_checkin)

    def request(self) -> None:
        """Have a notification sent, without waiting for it. Never raises."""
        was_requested, self._is_requested = self._is_requested, True
        if not was_requested:  # otherwise, spare the sleeping thread a context switch
            self._wake_up.notify()
        if self._running.acquire(blocking=False):
            self._is_closing = False
            self._start()

    def request_at_checkin(self, connection: sa.Connection) -> None:
        """Request a notification when a connection of the store's engine returns to its pool.

        Its transaction has ended by then. SQLAlchemy's ``commit`` event fires before the COMMIT.
        """
        connection.info.setdefault(_OWED, set()).add(self)

    def close(self) -> None:
        """Wait briefly for a requested notification and end the thread. It remains usable."""
        self._is_closing = True
        self._wake_up.notify()
        if self._running.acquire(timeout=CLOSE_SECONDS):
            self._running.release()

    def _reset(self) -> None:
        self._is_requested = self._is_closing = self._has_exit_hook = False
        self._wake_up, self._running = WakeUp(), threading.Lock()

    def _start(self) -> None:
        try:
            if not self._has_exit_hook:  # a script may exit right after its commit
                self._has_exit_hook = True
                call_at_exit(self.close)
            start_thread("outbox-notifier", self._run)
        except Exception as error:  # noqa: BLE001  # the caller has already committed
            self._running.release()
            _logger.warning("cannot notify relays, so events wait for the next poll: %s", error)

    def _run(self) -> None:
        try:
            self._send_until_idle()
        finally:
            self._running.release()
        if self._is_requested and not self._is_closing:  # it arrived just before the release
            self.request()

    def _send_until_idle(self) -> None:
        failures, interval = Failures("notifying relays"), MIN_INTERVAL_SECONDS
        while self._await_request():
            self._is_requested = False
            try:
                with store_call() as watch, watch:
                    self.transactions.single(self._notify, otherwise=self.transactions.write)
            except Exception as error:  # noqa: BLE001  # the thread's outermost frame
                self._is_requested = True
                self._sleep(failures.record(error))
                if self._is_closing:
                    return
            else:
                failures.reset()
                self._sleep(interval)
                longer = min(2 * interval, _MAX_INTERVAL_SECONDS)
                interval = longer if self._is_requested else MIN_INTERVAL_SECONDS

    def _sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while not self._is_closing and (left := end - time.monotonic()) > 0:
            self._wake_up.sleep(left)

    def _await_request(self) -> bool:
        while not (self._is_requested or self._is_closing) and self._wake_up.sleep(_IDLE_SECONDS):
            pass
        return self._is_requested

    def _notify(self, connection: sa.Connection) -> None:
        self.notifications.notify(connection, self.transactions.table)


def _on_checkin(_: object, entry: ConnectionPoolEntry) -> None:
    for notifier in entry.info.pop(_OWED, ()):
        notifier.request()
