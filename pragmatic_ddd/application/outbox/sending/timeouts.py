"""The watchdog: a background thread that detects overdue sends and store calls.

The watched call stays in its own thread, and starting or ending a watch wakes no other thread, so
a call that returns in time costs a few microseconds.
"""

import contextlib
import functools
import threading
import time
from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.process import reset_in_child

_logger = get_logger(__name__)

_TICK_SECONDS = 0.1
_IDLE_SECONDS = 2.0

# Returns the seconds until it should be called again, or None. Must not block.
OnOverdue = Callable[[], float | None]


@attrs.frozen
class DatabaseWait:
    """Labels the watches that the health check reads.

    Attributes:
        database: Identifies the engine, together with its copies.
        is_connect: Whether the block opens a connection, instead of running statements.
    """

    database: object
    is_connect: bool


@attrs.define(eq=False)
class Watch:
    """Watches the block of a ``with`` statement; never calls back after the block has ended.

    Attributes:
        subject: What the block waits for, if the health check covers it.
        timeouts: How often the block has been found overdue.
    """

    watchdog: Watchdog
    seconds: float
    on_overdue: OnOverdue
    subject: DatabaseWait | None = None
    started_at: float = 0.0
    timeouts: int = 0
    due_at: float | None = None
    lock: threading.Lock = attrs.field(factory=threading.Lock)

    def __enter__(self) -> None:
        now = time.monotonic()
        self.started_at = now
        self.due_at = now + self.seconds
        try:
            self.watchdog.add(self, now)
        except BaseException:  # Ctrl-C while the thread starts
            self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        self.watchdog.discard(self)
        with self.lock:
            self.due_at = None

    def check(self, now: float) -> None:
        """Call back if the block is overdue."""
        with self.lock:
            if self.due_at is None or now < self.due_at:
                return
            self.due_at = None
            self.timeouts += 1
            again_in = self.on_overdue()
            if again_in is not None:
                self.due_at = now + again_in


@attrs.define(eq=False)
class Watchdog:
    """Calls back when a block of code is overdue. Thread-safe; its thread ends when idle."""

    _watches: set[Watch] = attrs.field(init=False)
    _is_running: bool = attrs.field(init=False)
    _last_used: float = attrs.field(default=0.0, init=False)
    # Reentrant: a signal handler may call the store.
    _lock: threading.RLock = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._reset()
        reset_in_child(self._reset)

    def _reset(self) -> None:
        self._watches, self._is_running, self._lock = set(), False, threading.RLock()

    def watching(
        self, seconds: float, on_overdue: OnOverdue, subject: DatabaseWait | None = None
    ) -> Watch:
        """Return a context manager that calls ``on_overdue`` if its block takes longer."""
        return Watch(self, seconds, on_overdue, subject)

    def watches_of(self, subject: DatabaseWait) -> list[Watch]:
        """Return the watches of the unfinished blocks with this label."""
        return [watch for watch in self._watches.copy() if watch.subject == subject]

    def add(self, watch: Watch, now: float) -> None:
        """Start checking a watch."""
        self._last_used = now
        self._watches.add(watch)
        if not self._is_running:
            self._start()

    def discard(self, watch: Watch) -> None:
        """Stop checking a watch."""
        self._watches.discard(watch)

    def _start(self) -> None:
        # If no thread can be started, the call runs unwatched and the next one tries again.
        with self._lock, contextlib.suppress(RuntimeError):
            if not self._is_running:
                threading.Thread(target=self._run, name="watchdog-outbox", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while self._is_needed():
            time.sleep(_TICK_SECONDS)
            self._check_watches()

    def _check_watches(self) -> None:
        # In its own frame, or the last watch would keep the application alive at the exit.
        for watch in self._watches.copy():
            try:
                watch.check(time.monotonic())
            except BaseException:  # the thread must survive
                _logger.exception("the outbox watchdog failed to handle an overdue call")

    def _is_needed(self) -> bool:
        with self._lock:
            # Cleared first: a new watch is either seen below, or starts a thread.
            self._is_running = False
            if self._watches or time.monotonic() < self._last_used + _IDLE_SECONDS:
                self._is_running = True
            return self._is_running


@functools.cache
def watchdog() -> Watchdog:
    """Return the watchdog of this process, which may run hundreds of relays."""
    return Watchdog()
