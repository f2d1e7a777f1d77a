"""Runs handler calls, and ends those that time out or that an operator skips.

A call runs in its worker, so one that returns in time needs no other thread. The watchdog notices
a timeout, and the scheduler a skip. Either starts a thread that interrupts the call. If the call
does not end then, that thread abandons it, and finishes the attempt in place of the worker.
"""

import concurrent.futures
import contextlib
import contextvars
import functools
import threading
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.application.background.threads import start_thread
from pragmatic_ddd.application.durable.calls import Callback, HandlerCall, current_call
from pragmatic_ddd.application.logs.log_fields import delivery_fields
from pragmatic_ddd.application.outbox.sending.timeouts import watchdog
from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd.ports.deliveries import ClaimedQueue

_logger = get_logger(__name__)


_EXECUTOR_SECONDS = 60.0

_current_supervisor: contextvars.ContextVar[CallSupervisor | None] = contextvars.ContextVar(
    "call_supervisor", default=None
)


class WorkerReplaced(BaseException):
    """Ends a worker whose abandoned handler has returned. Its queues are no longer its own."""


class _Running(NamedTuple):
    queues: Collection[ClaimedQueue]
    on_abandoned: Callback


class CallSupervisor:
    """Knows the running calls of a process. Thread-safe."""

    def __init__(self) -> None:
        self._running: dict[HandlerCall, _Running] = {}
        self._executor_probe: threading.Event | None = None
        self._probed_at = 0.0

    @property
    def is_in_handler(self) -> bool:
        """Whether the caller is one of the handlers that it runs."""
        return _current_supervisor.get() is self

    @property
    def is_executor_stuck(self) -> bool:
        """Whether the threads that cancelled handlers have left behind fill the loop's executor."""
        return self._is_probing() and time.monotonic() - self._probed_at > _EXECUTOR_SECONDS

    @property
    def has_cancelled_task(self) -> bool:
        """Whether a call was ever cancelled, which does not stop its ``asyncio.to_thread``."""
        return self._executor_probe is not None

    @property
    def abandoned_count(self) -> int:
        """The number of abandoned handlers that have not returned yet."""
        return sum(call.is_abandoned for call in self._running.copy())

    def calls(self) -> list[HandlerCall]:
        """Return the running calls, including the abandoned ones."""
        return list(self._running.copy())

    def queues_of(self, calls: Collection[HandlerCall]) -> set[ClaimedQueue]:
        """Return the queues of those calls that are still running."""
        running = self._running.copy()
        return {queue for call in calls if call in running for queue in running[call].queues}

    def run[T](
        self,
        call: HandlerCall,
        function: Callable[[], T],
        queues: Collection[ClaimedQueue],
        on_abandoned: Callback,
    ) -> T:
        """Run a call in this worker.

        Raises:
            WorkerReplaced: The call was abandoned, and another thread calls ``on_abandoned``.
        """
        running = _Running(queues, on_abandoned)
        try:
            if call.clock.timeout is None:
                return self._run_in_new_context(call, function, running)
            # The first check comes with the watchdog's next round.
            with watchdog().watching(0.0, functools.partial(_check_timeout, call, running)):
                return self._run_in_new_context(call, function, running)
        finally:
            if call.is_abandoned:
                raise WorkerReplaced

    def end_revoked(self) -> None:
        """End the calls whose events an operator is skipping. Never blocks."""
        for call, running in self._running.copy().items():
            if call.interruption is None and any(queue.is_revoked for queue in running.queues):
                end = functools.partial(_end_skipped, call, running)
                with contextlib.suppress(RuntimeError):  # the next round tries again
                    start_thread("durable-skip", end)

    def _run_in_new_context[T](
        self, call: HandlerCall, function: Callable[[], T], running: _Running
    ) -> T:
        context = contextvars.Context()
        context.run(current_call.set, call)
        context.run(_current_supervisor.set, self)
        call.stack.follow_thread()
        self._running[call] = running
        try:
            return context.run(function)
        finally:
            del self._running[call]
            call.end()
            if call.executor_probe is not None and not self._is_probing():
                self._probed_at = time.monotonic()
                self._executor_probe = call.executor_probe

    def _is_probing(self) -> bool:
        return self._executor_probe is not None and not self._executor_probe.is_set()


def _check_timeout(call: HandlerCall, running: _Running) -> float | None:
    """Return the seconds until the next check, or ``None`` once the call is being ended."""
    if call.interruption is not None:
        return None
    next_tick = call.clock.tick()
    if not call.clock.has_expired():
        return next_tick
    try:
        start_thread("durable-timeout", lambda: _end(call, running, call.timeout_error()))
    except RuntimeError:  # no thread can be started
        return next_tick
    return None


def _end(call: HandlerCall, running: _Running, reason: Exception) -> bool:
    """Interrupt a call, and return whether it had to be abandoned."""
    seconds = call.interrupt(reason)
    concurrent.futures.wait([call.settled], seconds)
    if is_abandoned := call.abandon():
        running.on_abandoned()
    return is_abandoned


def _end_skipped(call: HandlerCall, running: _Running) -> None:
    skipped = [
        delivery
        for queue in running.queues
        if queue.is_revoked
        for delivery in queue.deliveries[queue.finished :][:1]
    ]
    if _end(call, running, ClaimLostError("an operator has skipped its event")):
        _logger.warning(
            "event %s was skipped, but subscriber %r is still running, and cannot be stopped. Its "
            "session can no longer commit, but its other effects continue until it returns",
            escape_controls(", ".join(delivery.message.message_id for delivery in skipped)),
            call.subscriber,
            extra=delivery_fields(skipped[0], call.subscriber) if skipped else None,
        )
