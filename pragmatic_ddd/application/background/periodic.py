"""Periodic background tasks. A task that fails is retried, and affects no other task."""

import datetime as dt
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

import attrs

from pragmatic_ddd.application.background.threads import JoinableThread, WakeUp

PURGE_INTERVAL: Final = dt.timedelta(minutes=1)

_PURGE_BATCH_SIZE = 1000
_MEASURE_INTERVAL = dt.timedelta(seconds=10)
_MEASURE_REST = 20  # times the duration of the queries, which grows with the backlog
_REMINDER_SECONDS = 60.0


@attrs.define(eq=False)
class PeriodicTask:
    """Work that decides when it runs again. Only one thread may run it.

    Attributes:
        work: Returns the delay until its next run.
        on_error: Reports an error, and returns the delay until the retry. It must not raise.
        first_delay: The time from a runner's start to the first run.
        monotonic: The clock.
        due_at: The time of the next run on that clock.
        errors: The number of failures since the last success.
    """

    work: Callable[[], dt.timedelta]
    on_error: Callable[[BaseException], dt.timedelta]
    first_delay: dt.timedelta = attrs.field(default=dt.timedelta(), kw_only=True)
    monotonic: Callable[[], float] = attrs.field(default=time.monotonic, kw_only=True)
    due_at: float = attrs.field(default=0.0, init=False)
    errors: int = attrs.field(default=0, init=False)

    def run_if_due(self, work: Callable[[], dt.timedelta] | None = None) -> None:
        """Run the task, or other work in its place, if it is due."""
        if self.monotonic() < self.due_at:
            return
        try:
            delay = (work or self.work)()
        except Exception as error:  # noqa: BLE001  # reported
            self.fail(error)
        else:
            self.errors = 0
            self.schedule(delay)

    def fail(self, error: BaseException) -> None:
        """Report an error, and schedule the retry."""
        self.errors += 1
        self.schedule(self.on_error(error))

    def schedule(self, delay: dt.timedelta) -> None:
        """Set the time of the next run."""
        self.due_at = self.monotonic() + delay.total_seconds()


@attrs.define(eq=False)
class PeriodicRunner:
    """Runs tasks in one thread, the most overdue first. It is started once.

    Tasks that must not delay each other, such as a purge and a lease, need separate runners.

    Attributes:
        name: The thread's name.
        tasks: The tasks.
        on_stop: Called in the thread after the last task.
    """

    name: str
    tasks: Sequence[PeriodicTask]
    on_stop: Callable[[], object] | None = attrs.field(default=None, kw_only=True)
    _woken: set[PeriodicTask] = attrs.field(factory=set, init=False)
    _is_stopping: bool = attrs.field(default=False, init=False)
    _wake_up: WakeUp = attrs.field(factory=WakeUp, init=False)
    _thread: JoinableThread | None = attrs.field(default=None, init=False)

    @property
    def is_alive(self) -> bool:
        """Whether the thread is running in this process."""
        return self._thread is not None and self._thread.is_alive()

    def start(self) -> None:
        """Start the thread. The first due task runs even if a shutdown follows at once."""
        for task in self.tasks:
            task.schedule(task.first_delay)
        self._thread = JoinableThread(self.name, self._run)
        self._thread.start()

    def wake(self, task: PeriodicTask) -> None:
        """Make a task due now, or again if it is running. Never blocks."""
        self._woken.add(task)
        self._wake_up.notify()

    def shutdown(self, timeout: dt.timedelta) -> None:
        """Stop after the current task, and wait up to ``timeout`` for that. Idempotent."""
        self._is_stopping = True
        self._wake_up.notify()
        if self._thread is not None:
            self._thread.join(timeout.total_seconds())

    def _run(self) -> None:
        while True:
            task = self._next_task()
            try:
                task.run_if_due()
            except BaseException as error:  # noqa: BLE001  # user code may raise SystemExit
                task.fail(error)
            self._wake_up.sleep(self._next_task().due_at - time.monotonic())
            if self._is_stopping:
                break
        if self.on_stop is not None:
            self.on_stop()

    def _next_task(self) -> PeriodicTask:
        while self._woken:
            woken = self._woken.pop()
            woken.due_at = min(woken.due_at, time.monotonic())
        return min(self.tasks, key=lambda task: task.due_at)


@attrs.frozen
class Purge:
    """Deletes old rows in batches.

    Attributes:
        delete_batch: Deletes up to the given number of rows, and returns how many it has deleted.
    """

    delete_batch: Callable[[int], int]
    # A batch whose rows the other thread has just deleted would look like the last one.
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def step(self) -> dt.timedelta:
        """Delete one batch, and return a delay that leaves half of the time to other work."""
        started = time.monotonic()
        if self._delete() < _PURGE_BATCH_SIZE:
            return PURGE_INTERVAL
        return dt.timedelta(seconds=time.monotonic() - started)

    def finish(self, is_stopped: Callable[[], bool]) -> None:
        """Delete all old rows, for a process that is about to exit."""
        while not is_stopped() and self._delete():
            pass

    def _delete(self) -> int:
        with self._lock:
            return self.delete_batch(_PURGE_BATCH_SIZE)


@attrs.define(eq=False)
class Reminder:
    """Limits the log records about a lasting problem to one a minute."""

    _due_at: float = attrs.field(default=-math.inf, init=False)

    def take(self) -> bool:
        """Return whether to log now."""
        if time.monotonic() < self._due_at:
            return False
        self._due_at = time.monotonic() + _REMINDER_SECONDS
        return True

    def reset(self) -> None:
        """Note that the problem has ended, so that the next one is logged at once."""
        self._due_at = -math.inf


def delay_after_measuring(started: float) -> dt.timedelta:
    """Return when to repeat the measurement of a backlog that began at this monotonic time."""
    duration = dt.timedelta(seconds=time.monotonic() - started)
    return max(_MEASURE_INTERVAL, duration * _MEASURE_REST)
