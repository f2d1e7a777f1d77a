"""One call of a handler, which a timeout or an operator can end.

::

    running ── interrupt ──▶ interrupted ── abandon ──▶ abandoned
       └─────────────────────────┴──── the handler returns ──▶ ended

An interrupted call can no longer commit, and its task is cancelled. A thread cannot be stopped, so
abandoning it takes its connection and its worker away instead.
"""

import contextlib
import datetime as dt
import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import ContextVar

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.durable.call_clock import CallClock
from pragmatic_ddd.application.durable.call_stacks import CallStack
from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.application.durable.transaction_record import TransactionRecord
from pragmatic_ddd.errors import ClaimLostError, HandlerTimeoutError

_logger = get_logger(__name__)

# How long a cancelled task may take to clean up.
_CANCEL_SECONDS = 2.0

Callback = Callable[[], object]


class HandlerCall:
    """Connects the stages around a handler with the thread that may end the call. Thread-safe.

    Attributes:
        clock: Measures its timeout.
        subscriber: The subscriber's name.
        created_at: The monotonic time of its creation.
        started_at: The same, but after any wait for the rate limit.
        has_reached_handler: Whether its condition and the rate limit have let it pass.
        uses_loop: Whether it runs on the event loop, at least in part.
        on_connection_refused: Called each time that it is refused a connection and keeps waiting.
        tasks: How to cancel each task in which it runs, other than those that the handler creates.
        stack: Finds out where the handler is.
        interruption: Why the call was interrupted, if it was.
        is_committing: Whether its COMMIT may have been sent.
        transaction: What its transaction has done so far.
        executor_probe: After a cancellation, it is set once the event loop has a free thread.
        max_wait_before_handler: A longer pause, in seconds, forfeits its turn in a rate limit.
    """

    def __init__(
        self,
        timeout: dt.timedelta | None,
        *,
        may_repeat: bool,
        subscriber: str = "",
        uses_loop: bool = False,
        on_connection_refused: Callback = lambda: None,
    ) -> None:
        self._lock = threading.RLock()
        self.clock = CallClock(timeout, self._lock)
        self.subscriber = subscriber
        self.created_at = time.monotonic()
        self.started_at = self.created_at
        self.has_reached_handler = False
        self.uses_loop = uses_loop
        self.on_connection_refused = on_connection_refused
        self.tasks: dict[object, Callback] = {}
        self.stack = CallStack()
        self.interruption: Exception | None = None
        self.is_committing = False
        self.transaction = TransactionRecord()
        self.is_abandoned = False
        self.has_ended = False
        self.executor_probe: threading.Event | None = None
        self.max_wait_before_handler = math.inf
        self._may_repeat = may_repeat
        self._needs_new_turn = False
        self._releases: list[Callback] = []
        self._settled: Future[None] | None = None

    @property
    def settled(self) -> Future[None]:
        """Gets a result once the call has ended or is abandoned. Most calls never need it."""
        settled = self._settled
        if settled is not None:  # no lock, which ``abandon`` may hold for long
            return settled
        with self._lock:
            if self._settled is None:
                self._settled = Future()
                if self.has_ended:
                    self._settled.set_result(None)
            return self._settled

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the clock during a wait that is not the handler's fault."""
        with self._lock:
            self.check()
            self.clock.stop()
        paused_at = time.monotonic()
        try:
            yield
        finally:
            self.clock.start()
            self._needs_new_turn |= time.monotonic() - paused_at > self.max_wait_before_handler

    def check(self) -> None:
        """Raise if the call is interrupted, or has timed out unnoticed on a blocked event loop."""
        if self.interruption is not None:
            raise ClaimLostError(f"this call can no longer use its session: {self.interruption}")
        if not self.has_ended and self.clock.has_expired():
            raise self.timeout_error()

    def enter_handler(self) -> None:
        """Note that the user's function is about to be called."""
        self.check()
        if self._needs_new_turn:
            raise RetryLater(dt.timedelta())
        self._needs_new_turn = not self._may_repeat  # a conflict repeats it within this call
        self.is_committing = False

    def begin_commit(self) -> None:
        """Raise unless the COMMIT may be sent."""
        with self._lock:
            self.check()
            self.is_committing = True
            self.transaction.note_commit()

    def add_task(self, task: object, cancel: Callback) -> None:
        """Until ``remove_task``, an interruption calls ``cancel``, which must not block."""
        with self._lock:
            self.check()
            self.tasks[task] = cancel

    def remove_task(self, task: object) -> None:
        """Undo ``add_task``, if that has succeeded."""
        with self._lock:
            self.tasks.pop(task, None)

    def start_executor_probe(self) -> Callback:
        """Return the function to submit to the loop's executor after cancelling a task."""
        self.executor_probe = threading.Event()
        return self.executor_probe.set

    @contextlib.contextmanager
    def on_abandon(self, release: Callback) -> Iterator[None]:
        """Call ``release`` if the call is abandoned during the block, whose end waits for it."""
        with self._lock:
            self.check()
            self._releases.append(release)
        try:
            yield
        finally:
            with self._lock:
                self._releases.remove(release)

    def timeout_error(self) -> HandlerTimeoutError:
        """Return an error whose traceback is the handler's current stack."""
        location, traceback = self.stack.capture()
        message = f"the handler did not finish within {self.clock.timeout_seconds:g} s{location}"
        return HandlerTimeoutError(message).with_traceback(traceback)

    def interrupt(self, reason: Exception) -> float:
        """Forbid a commit, and cancel its task. Return the seconds to wait before ``abandon``."""
        with self._lock:
            if self.interruption is None and not self.has_ended:
                self.interruption = reason
                _call_all(list(self.tasks.values()))
            return _CANCEL_SECONDS if self.tasks else 0.0

    def abandon(self) -> bool:
        """Free what an interrupted call holds. Return false if it is already settled."""
        with self._lock:
            if self.settled.done():
                return False
            self.is_abandoned = True
            _call_all(self._releases)
            self.settled.set_result(None)
            return True

    def end(self) -> None:
        """Note that the handler has returned or raised."""
        with self._lock:
            self.has_ended = True
            if self._settled is not None and not self.is_abandoned:
                self._settled.set_result(None)


current_call: ContextVar[HandlerCall | None] = ContextVar("handler_call", default=None)


def _call_all(callbacks: list[Callback]) -> None:
    for callback in reversed(callbacks):
        try:
            callback()
        except Exception:  # the others must still run
            _logger.exception("failed to free a resource of an interrupted handler")
