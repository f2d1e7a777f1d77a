"""The thread that fires timers, reports overdue ones, and purges saga instances."""

import datetime as dt
import functools
import logging
import time
from collections.abc import Callable

import sqlalchemy as sa

from pragmatic_ddd.application.durable.config import DurableConfig
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.metrics import report_timer_backlogs, report_timer_fired
from pragmatic_ddd.application.threads import JoinableThread, WakeUp
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports import IEventMetrics
from pragmatic_ddd.ports.timers import TimerBacklog, TimerKind
from pragmatic_ddd_sqlalchemy.durable.firing import TimerFiring
from pragmatic_ddd_sqlalchemy.durable.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.operations.timer_checks import OVERDUE_AFTER

_logger = logging.getLogger(__name__)

_CATCH_UP_SECONDS = 60.0
_LOCKED_SECONDS = 0.1
_RETRY_SECONDS = 1.0
_MEASURE_SECONDS = 10.0
_MEASURE_REST = 20  # times the duration of the queries, which grows with the backlog
_REMINDER_SECONDS = 60.0
_PURGE_SECONDS = 60.0
_PURGE_BATCH_SIZE = 1000
_SHUTDOWN_SECONDS = 5.0


class TimerLoop:
    """Sleeps until the next timer is due, or for one poll interval. It is started once.

    Attributes:
        activity: Changes before timers are fired.
    """

    def __init__(
        self,
        firing: TimerFiring,
        transactions: ITransactions,
        config: DurableConfig,
        metrics: IEventMetrics,
        on_fired: Callable[[TimerKind], None],
    ) -> None:
        self.activity = object()
        self._firing = firing
        self._timers = firing.timers
        self._transactions = transactions
        self._config = config
        self._metrics = metrics
        self._on_fired = on_fired
        self._backlog = TimerBacklog()
        self._failing_since: float | None = None
        self._created_at = time.monotonic()
        self._log_at: dict[str, float] = {}
        self._is_stopping = False
        self._wake_up = WakeUp()
        self._thread = JoinableThread("durable-timers", self._run)

    def start(self) -> None:
        """Start the thread."""
        self._timers.wake = self._expect
        self._thread.start()

    def shutdown(self) -> None:
        """Stop the thread. Idempotent."""
        self._is_stopping = True
        self._wake_up.notify()
        self._thread.join(_SHUTDOWN_SECONDS)

    def is_idle(self) -> bool:
        """Return whether no timer that this process could fire is due."""
        if due := self._next_due(dt.timedelta()):
            self._wake_up.notify()
        return not due

    def check_health(self) -> ComponentHealth:
        """Return the state. As for subscribers, only an outage is not ready."""
        if not self._thread.is_alive():
            return ComponentHealth.not_live("the timer thread has stopped; see the log")
        if (since := self._failing_since) is not None:
            seconds = time.monotonic() - since
            return ComponentHealth.not_ready(f"waiting for the database for {seconds:.0f} s")
        is_late = self._backlog.oldest_overdue_age >= OVERDUE_AFTER
        return ComponentHealth.ready("running" + f"; {self._backlog.overdue} overdue" * is_late)

    def _expect(self, due_in: dt.timedelta) -> None:
        if due_in < self._config.poll_interval:
            self._wake_up.notify()

    def _run(self) -> None:
        due = dict.fromkeys([self._fire, self._measure, self._purge], 0.0)
        while not self._is_stopping:
            step = min(due, key=due.__getitem__)
            due[step] = self._try(step) + time.monotonic()
            if self._wake_up.sleep(min(due.values()) - time.monotonic()):
                due[self._fire] = min(due[self._fire], time.monotonic())

    def _try(self, step: Callable[[], float]) -> float:
        """Run a step, and return the seconds until it is due again."""
        try:
            return step()
        except BaseException as error:  # the thread's outermost frame
            if step == self._fire:
                self._failing_since = self._failing_since or time.monotonic()
            if self._should_log("failure"):
                _logger.warning(
                    "firing or maintaining timers failed and will be retried: %s",
                    error_line(error),
                    exc_info=not isinstance(error, PragmaticError),
                )
            return _RETRY_SECONDS if step == self._fire else _MEASURE_SECONDS

    def _next_due(self, within: dt.timedelta) -> dict[TimerKind, dt.timedelta]:
        if not (self._firing.event_types or self._firing.sagas):
            return {}
        return self._transactions.read(lambda connection: self._firing.next_due(connection, within))

    def _fire(self) -> float:
        waits = [self._config.poll_interval.total_seconds()]
        for kind, due_in in self._next_due(self._config.poll_interval).items():
            if due_in > dt.timedelta():
                waits.append(due_in.total_seconds())
                continue
            if kind in (TimerKind.TIMEOUT, TimerKind.EARLY) and self._is_catching_up():
                waits.append(_RETRY_SECONDS / 2)
                continue
            self.activity = object()
            result = self._transactions.write(functools.partial(self._firing.fire, kind=kind))
            waits.append(0.0 if result else _LOCKED_SECONDS)
            if result.fired:
                self._on_fired(kind)
            for timer in result.fired:
                report_timer_fired(self._metrics, kind, timer.event_type, timer.lateness)
        self._failing_since = None
        return min(waits)

    def _is_catching_up(self) -> bool:
        """Return whether a relay has events from before its start, which may have been in time."""
        uptime = time.monotonic() - self._created_at
        outbox = self._timers.store.table.c
        if not self._firing.event_types or uptime > _CATCH_UP_SECONDS:
            return False

        def find(connection: sa.Connection) -> bool:
            is_older = outbox.created_at < self._timers.database_time(connection) - dt.timedelta(
                0, uptime
            )
            # Literal values, which match the partial index.
            is_unsent = sa.text("status IN ('PENDING', 'PROCESSING')")
            query = sa.select(outbox.id).where(is_unsent, is_older).limit(1)
            return connection.scalar(query) is not None

        return self._transactions.read(find)

    def _measure(self) -> float:
        started = time.monotonic()
        timers = self._timers
        names = self._firing.sagas
        self._backlog, sagas = self._transactions.read(
            lambda connection: (
                timers.backlog(connection),
                timers.sagas.backlogs(
                    connection, timers.outbox, names, timers.database_time(connection)
                )
                if names
                else [],
            )
        )
        report_timer_backlogs(self._metrics, timers.outbox, self._backlog, sagas)
        if self._backlog.oldest_overdue_age >= OVERDUE_AFTER and self._should_log("overdue"):
            _logger.warning(
                "%d timer(s) are overdue by up to %.0f s. A timer waits for a process that knows "
                "its event, saga or recurring event: run pragmatic-ddd doctor",
                self._backlog.overdue,
                self._backlog.oldest_overdue_age.total_seconds(),
            )
        return max(_MEASURE_SECONDS, (time.monotonic() - started) * _MEASURE_REST)

    def _purge(self) -> float:
        started = time.monotonic()
        timers = self._timers
        names = self._firing.sagas
        deleted = len(names) and self._transactions.write(
            lambda connection: timers.sagas.purge(
                connection,
                timers.outbox,
                names,
                timers=timers.tables.timers,
                before=timers.database_time(connection) - self._config.saga_retention,
                limit=_PURGE_BATCH_SIZE,
            )
        )
        return time.monotonic() - started if deleted >= _PURGE_BATCH_SIZE else _PURGE_SECONDS

    def _should_log(self, subject: str) -> bool:
        if is_due := time.monotonic() >= self._log_at.get(subject, 0.0):
            self._log_at[subject] = time.monotonic() + _REMINDER_SECONDS
        return is_due
