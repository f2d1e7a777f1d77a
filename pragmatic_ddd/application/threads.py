"""Threads that do one thing and end; tests run them in an order of their own.

Work that is done once, in another thread than the one that waits for it.

begin ──▶ handed over ──▶ being done ──▶ over
              └──▶ called off: no thread is to be had, or Ctrl-C comes before it has begun

Threads that stay for the next task, as long as their user runs.

    start ──▶ one that is idle, or a new one ──▶ idle ──▶ … ──end──▶ gone

To start a thread means to wait until it runs: behind every other one that wants the interpreter.
With seven of them a batch, that was a sixth of the time that a batch took. See ADR 0023.
"""

import contextvars
import datetime as dt
import logging
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from queue import SimpleQueue

import attrs

from pragmatic_ddd.application.process import reject_late_patching

_logger = logging.getLogger(__name__)


class OneThread(threading.Thread):
    """A daemon thread that can be waited for again, after Ctrl-C has ended a wait.

    ``threading.Thread`` cannot before CPython 3.13: a ``join`` that is interrupted takes the thread
    for stopped, so that ``is_alive`` denies it and the next ``join`` returns at once.
    """

    def __init__(self, name: str, work: Callable[[], object]) -> None:
        reject_late_patching(name)
        super().__init__(name=name, daemon=True)
        self._work = work
        self._is_over = threading.Event()
        self._process = os.getpid()

    def run(self) -> None:
        """Do the work; called by the thread itself."""
        try:
            self._work()
        finally:
            self._is_over.set()

    def is_alive(self) -> bool:
        """Say whether it works; in a child that was forked, it does not."""
        has_begun = self.ident is not None
        return has_begun and not self._is_over.is_set() and self._process == os.getpid()

    def join(self, timeout: float | None = None) -> None:
        """Wait until its work is done, at most ``timeout`` seconds."""
        if self.is_alive():
            self._is_over.wait(timeout)


StartThread = Callable[[str, Callable[[], None]], threading.Thread]


def start_thread(name: str, work: Callable[[], None]) -> threading.Thread:
    """Start a thread. The end of the interpreter does not wait for it.

    Raises:
        RuntimeError: There are no more threads to be had.
    """
    thread = OneThread(name, work)
    thread.start()
    return thread


def in_main_thread() -> bool:
    """Say whether the caller is in the main thread, where people and signals interrupt."""
    return threading.current_thread() is threading.main_thread()


def join_all(timeout: dt.timedelta, threads: Iterable[threading.Thread]) -> bool:
    """Wait for the end of threads, but not of the calling one; return whether all have ended."""
    others = [one for one in threads if one is not threading.current_thread()]
    deadline = time.monotonic() + timeout.total_seconds()
    for thread in filter(threading.Thread.is_alive, others):
        thread.join(max(0.0, deadline - time.monotonic()))
    return not any(thread.is_alive() for thread in others)


@attrs.define(eq=False)
class Task:
    """Begun by one thread, and done by another.

    Attributes:
        name: The thread's, while it does this.
        work: What is to be done.
        is_called_off: Whether it is never done.
    """

    name: str
    work: Callable[[], object]
    is_called_off: bool = attrs.field(default=False, init=False)
    _has_begun: bool = attrs.field(default=False, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    _is_over: threading.Event = attrs.field(factory=threading.Event, init=False)

    def begin(self, start: "StartTask") -> bool:
        """Have it done; return whether there was a thread to be had: otherwise it is called off.

        Raises:
            BaseException: Ctrl-C: it is called off, unless it has begun.
        """
        try:
            start(self)
        except BaseException as error:
            self._call_off()
            if not isinstance(error, RuntimeError):  # of which there is "can't start new thread"
                raise
        return not self.is_called_off

    def run(self, before_end: Callable[[], object] = lambda: None) -> None:
        """Do it, in the calling thread; never raises.

        Args:
            before_end: Called when the thread is free again, before who waits goes on.
        """
        try:
            if self._may_begin():
                contextvars.Context().run(self.work)  # as in a thread that is new
        except BaseException:  # the thread's outermost frame
            _logger.exception("%s has failed", self.name)
        finally:
            before_end()
            self._is_over.set()

    def is_alive(self) -> bool:
        """Say whether it is being done, or will be."""
        return not (self.is_called_off or self._is_over.is_set())

    def join(self) -> None:
        """Wait until it is over. Ctrl-C ends the wait, and the next call waits again."""
        if not self.is_called_off:
            self._is_over.wait()

    def _may_begin(self) -> bool:
        with self._lock:
            self._has_begun = not self.is_called_off
            return self._has_begun

    def _call_off(self) -> None:
        with self._lock:
            self.is_called_off = not self._has_begun


StartTask = Callable[[Task], object]


def start_task(task: Task) -> None:
    """Have a task done by a thread that ends with it.

    Raises:
        RuntimeError: There are no more threads to be had.
    """
    start_thread(task.name, task.run)


@attrs.define(eq=False)
class ReusedThreads:
    """As many threads as there ever were tasks at once. For one thread that begins tasks.

    There is no lock that Ctrl-C might leave behind: each idle thread has left a token, and who
    takes one owes one task, or ``None``, to the queue at which the idle ones wait.
    """

    _tasks: "SimpleQueue[Task | None]" = attrs.field(factory=SimpleQueue, init=False)
    _idle: deque[None] = attrs.field(factory=deque, init=False)
    _is_ending: bool = attrs.field(default=False, init=False)

    def start(self, task: Task) -> None:
        """Have a task done.

        Raises:
            RuntimeError: There are no more threads to be had.
        """
        self._is_ending = False
        if self._takes_a_token():
            self._tasks.put(task)
        else:
            start_thread(task.name, lambda: self._work(task))

    def end(self) -> None:
        """Let the idle threads end, and the others after their task; there may be new ones."""
        self._is_ending = True
        while self._takes_a_token():
            self._tasks.put(None)

    def _work(self, first: Task) -> None:
        task: Task | None = first
        while task is not None:
            threading.current_thread().name = task.name
            task.run(before_end=lambda: self._idle.append(None))
            del task  # what it has done is nobody's any more
            task = self._next()

    def _next(self) -> Task | None:
        if self._is_ending and self._takes_a_token():
            return None
        return self._tasks.get()

    def _takes_a_token(self) -> bool:
        try:
            self._idle.pop()
        except IndexError:
            return False
        return True


# A signal that comes at the very moment before a wait does not end it: its handler is called
# after the wait.
_LONGEST_WAIT_SECONDS = 1.0


@attrs.frozen(eq=False)
class WakeUp:
    """Remembers that somebody called, until the sleeper has noticed. Safe to share.

    No ``threading.Event``: its lock is not reentrant, so a signal handler that sets it in the
    very thread that is about to wait for it would wait for ever, and a child that was forked
    at that moment, too. A ``SimpleQueue`` may be put to at any time.
    """

    _calls: "queue.SimpleQueue[None]" = attrs.field(factory=queue.SimpleQueue, init=False)

    def call(self) -> None:
        """End the present sleep, or the next one if nobody sleeps. Never waits."""
        if self._calls.empty():
            self._calls.put(None)

    def forget(self) -> None:
        """Forget the calls until now."""
        try:
            while True:
                self._calls.get_nowait()
        except queue.Empty:
            return

    def sleep(self, seconds: float) -> bool:
        """Sleep that long, or until somebody calls; return whether somebody did."""
        end = time.monotonic() + seconds
        while True:
            left = max(0.0, end - time.monotonic())
            try:
                self._calls.get(timeout=min(left, _LONGEST_WAIT_SECONDS))
            except queue.Empty:
                if left <= _LONGEST_WAIT_SECONDS:
                    return False
            else:
                return True
