"""Threading primitives that stay correct under Ctrl-C, signal handlers and ``fork``.

Callers accept a ``StartThread`` or ``StartTask`` function, so that tests can control scheduling.
"""

import contextlib
import contextvars
import datetime as dt
import os
import threading
import time
from collections.abc import Callable, Iterable
from queue import Empty, SimpleQueue

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.process import reject_late_patching

_logger = get_logger(__name__)

# A signal that arrives just before a blocking wait does not interrupt it, and its handler runs
# only afterwards. Waiting in short slices bounds that delay.
_MAX_WAIT_SECONDS = 1.0

# How long an unused worker thread or database connection is kept. It is longer than the default
# poll intervals, so that polls keep their connection and its prepared statements.
IDLE_SECONDS = 30.0


class JoinableThread(threading.Thread):
    """A daemon thread that can be joined at any time: also before its start, and after a fork."""

    def __init__(self, name: str, work: Callable[[], object]) -> None:
        reject_late_patching(name)
        super().__init__(name=name, daemon=True)
        self._work = work
        self._is_over = threading.Event()
        self._process = os.getpid()

    def run(self) -> None:
        """Run the work in the new thread."""
        try:
            self._work()
        finally:
            self._is_over.set()

    def is_alive(self) -> bool:
        """Return whether the thread is running in this process; it does not survive a fork."""
        has_begun = self.ident is not None
        return has_begun and not self._is_over.is_set() and self._process == os.getpid()

    def join(self, timeout: float | None = None) -> None:
        """Wait up to ``timeout`` seconds for the work to finish."""
        if self.is_alive():
            self._is_over.wait(timeout)


StartThread = Callable[[str, Callable[[], None]], threading.Thread]


def start_thread(name: str, work: Callable[[], object]) -> threading.Thread:
    """Start a daemon thread.

    Raises:
        RuntimeError: No more threads can be started.
    """
    thread = JoinableThread(name, work)
    thread.start()
    return thread


def in_main_thread() -> bool:
    """Return whether the caller is in the main thread, which receives Ctrl-C and signals."""
    return threading.current_thread() is threading.main_thread()


def join_all(timeout: dt.timedelta, threads: Iterable[threading.Thread]) -> bool:
    """Wait for the threads, except the current one, and return whether all have ended."""
    others = [thread for thread in threads if thread is not threading.current_thread()]
    deadline = time.monotonic() + timeout.total_seconds()
    for thread in filter(threading.Thread.is_alive, others):
        thread.join(max(0.0, deadline - time.monotonic()))
    return not any(thread.is_alive() for thread in others)


@attrs.define(eq=False)
class Task:
    """Work that one thread submits and another runs at most once.

    ::

        begin ──▶ submitted ──▶ running ──▶ done
                      └──▶ cancelled: no thread is available, or Ctrl-C arrived before it started

    Attributes:
        name: The thread's name while it runs this task.
        work: The function to run.
        is_cancelled: Whether the work will never run.
    """

    name: str
    work: Callable[[], object]
    is_cancelled: bool = attrs.field(default=False, init=False)
    _has_begun: bool = attrs.field(default=False, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    _is_over: threading.Event = attrs.field(factory=threading.Event, init=False)

    def begin(self, start: StartTask) -> bool:
        """Submit the task. If no thread is available, cancel it and return false.

        Raises:
            KeyboardInterrupt: The task is cancelled, unless it has already started.
        """
        try:
            start(self)
        except BaseException as error:
            self._cancel()
            if not isinstance(error, RuntimeError):  # RuntimeError: "can't start new thread"
                raise
        return not self.is_cancelled

    def run(self, before_end: Callable[[], object] = lambda: None) -> None:
        """Run the task in the calling thread. Never raises.

        Args:
            before_end: Called after the work has finished and before ``join`` returns.
        """
        try:
            if self._may_begin():
                contextvars.Context().run(self.work)  # an empty context, as in a new thread
        except BaseException:  # the thread's outermost frame
            _logger.exception("task %s failed", self.name)
        finally:
            before_end()
            self._is_over.set()

    def is_alive(self) -> bool:
        """Return whether the task is running or waiting to run."""
        return not (self.is_cancelled or self._is_over.is_set())

    def join(self) -> None:
        """Wait for the task to finish. Can be called again after Ctrl-C."""
        if not self.is_cancelled:
            self._is_over.wait()

    def _may_begin(self) -> bool:
        with self._lock:
            self._has_begun = not self.is_cancelled
            return self._has_begun

    def _cancel(self) -> None:
        with self._lock:
            self.is_cancelled = not self._has_begun


StartTask = Callable[[Task], object]


def start_task(task: Task) -> None:
    """Run a task in a new thread, which ends with it.

    Raises:
        RuntimeError: No more threads can be started.
    """
    start_thread(task.name, task.run)


@attrs.define(eq=False)
class ReusedThreads:
    """A thread pool that grows on demand and shrinks when idle. Callers must take turns.

    Starting a thread blocks until it has acquired the GIL, so starting seven for each batch
    costs about a sixth of the batch's time (ADR 0023).

    The pool uses no lock, because Ctrl-C could leave it held. Instead, each idle thread adds its
    mailbox to ``_idle``. A caller that removes a mailbox must put one task, or ``None``, in it.
    """

    # A stack with atomic removal. Light traffic reuses the top thread, so that the others end.
    _idle: dict[SimpleQueue[Task | None], None] = attrs.field(factory=dict, init=False)
    _is_ending: bool = attrs.field(default=False, init=False)

    def start(self, task: Task) -> None:
        """Run a task in an idle thread, or in a new one if none is idle.

        Raises:
            RuntimeError: No more threads can be started.
        """
        self._is_ending = False
        if not self._send_to_idle_thread(task):
            start_thread(task.name, lambda: self._work(task))

    def end(self) -> None:
        """Stop idle threads now, and busy ones after their task. The pool remains usable."""
        self._is_ending = True
        while self._send_to_idle_thread(None):
            pass

    def _work(self, first: Task) -> None:
        mailbox: SimpleQueue[Task | None] = SimpleQueue()
        task: Task | None = first
        while task is not None:
            threading.current_thread().name = task.name
            task.run(before_end=lambda: self._idle.setdefault(mailbox))
            del task  # do not keep the task's data alive while idle
            task = self._next(mailbox)

    def _next(self, mailbox: SimpleQueue[Task | None]) -> Task | None:
        with contextlib.suppress(Empty):
            return mailbox.get(block=not self._is_ending, timeout=IDLE_SECONDS)
        try:
            del self._idle[mailbox]
        except KeyError:  # a caller has just chosen this thread
            return mailbox.get()
        return None

    def _send_to_idle_thread(self, task: Task | None) -> bool:
        try:
            mailbox, _ = self._idle.popitem()
        except KeyError:
            return False
        mailbox.put(task)
        return True


@attrs.frozen(eq=False)
class WakeUp:
    """An interruptible sleep that never misses a notification. Thread-safe and signal-safe.

    ``threading.Event`` is unsuitable because its lock is not reentrant. A signal handler that set
    the event while its thread held the lock would deadlock, as would a child forked at that
    moment.
    """

    _no_notification: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        self.clear()

    def notify(self) -> None:
        """End the current sleep, or the next one if no thread is sleeping. Never blocks."""
        with contextlib.suppress(RuntimeError):  # a notification is pending
            self._no_notification.release()

    def clear(self) -> None:
        """Discard a pending notification."""
        self._no_notification.acquire(blocking=False)

    def sleep(self, seconds: float) -> bool:
        """Sleep for up to ``seconds`` and return whether a notification ended the sleep."""
        end = time.monotonic() + seconds
        while True:
            left = max(0.0, end - time.monotonic())
            if self._no_notification.acquire(timeout=min(left, _MAX_WAIT_SECONDS)):
                return True
            if left <= _MAX_WAIT_SECONDS:
                return False
