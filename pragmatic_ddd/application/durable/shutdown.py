"""The life cycle of a scheduler.

::

    RUNNING ── the main thread ends ──▶ EXITING ── the process goes on ──▶ RUNNING
       └──────────────── shutdown ─────────┴──▶ STOPPING

When its main thread ends, Python closes all thread pools before it calls the ``atexit`` functions
that shut an application down. A handler that uses a pool would fail in between, so the scheduler
waits for its calls first. It cannot shut down at that point, because a pool or another thread may
be running the rest of the program. If no shutdown follows, it therefore continues.
"""

import datetime as dt
import enum
import math
import time
from collections.abc import Callable

# A process that has not shut down this long after its main thread ended has other work.
_RESUME_SECONDS = 2.0
_POLL_SECONDS = 0.02


class State(enum.Enum):
    """What a scheduler may do. In every state, it renews its leases and stores results."""

    RUNNING = enum.auto()  # it claims queues and starts calls
    EXITING = enum.auto()  # it starts no call for now
    STOPPING = enum.auto()  # it waits for the running calls, and then ends


class Shutdown:
    """Holds the state and its deadlines. Thread-safe, and a signal handler may call ``begin``.

    The state is derived from two deadlines that different callers set, so it needs no lock. With a
    single field, a signal could begin the shutdown just before ``wait_before_exit`` overwrote it.

    Attributes:
        timeout_seconds: How long running calls may take.
    """

    def __init__(self, timeout: dt.timedelta) -> None:
        self.timeout_seconds = timeout.total_seconds()
        self._stop_deadline: float | None = None
        self._exit_deadline: float | None = None
        self._resume_at = math.inf

    @property
    def state(self) -> State:
        """The current state."""
        if self._stop_deadline is not None:
            return State.STOPPING
        return State.RUNNING if self._exit_deadline is None else State.EXITING

    @property
    def is_overdue(self) -> bool:
        """Whether the shutdown no longer waits for running calls."""
        return self._stop_deadline is not None and time.monotonic() >= self._stop_deadline

    def begin(self) -> None:
        """Enter ``STOPPING``. A call that has had its time at the exit does not get it again."""
        earlier = [at for at in (self._stop_deadline, self._exit_deadline) if at is not None]
        self._stop_deadline = min([time.monotonic() + self.timeout_seconds, *earlier])

    def wait_before_exit(self, on_begin: Callable[[], object], is_busy: Callable[[], bool]) -> None:
        """Enter ``EXITING``, and wait until no call is running or the timeout has passed."""
        deadline = time.monotonic() + self.timeout_seconds
        self._exit_deadline = deadline
        try:
            on_begin()
            while is_busy() and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
        finally:
            self._exit_deadline = time.monotonic()
            self._resume_at = self._exit_deadline + _RESUME_SECONDS

    def may_resume(self) -> bool:
        """Return whether the process has gone on after the end of its main thread."""
        return self.state is State.EXITING and self._resume_at < time.monotonic()

    def resume(self) -> None:
        """Leave ``EXITING``."""
        self._exit_deadline = None
        self._resume_at = math.inf
