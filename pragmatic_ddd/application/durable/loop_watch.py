"""Notices that the event loop of async handlers is blocked, and keeps that from failing them.

A thread sends the loop one callback at a time. While that callback is overdue, the timeouts of the
calls on the loop do not advance, except that of the call whose task is running.

While the loop is blocked, no events are claimed for async subscribers. The liveness check fails
once the blocking call exceeds its timeout. If the blocking task is one that a handler has created,
the longest timeout of the running calls applies. Without a timeout, the process stays live.
"""

import asyncio
import contextlib
import datetime as dt
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.periodic import PeriodicRunner, PeriodicTask
from pragmatic_ddd.application.durable.calls import HandlerCall
from pragmatic_ddd.application.durable.supervision import CallSupervisor

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)

_INTERVAL = dt.timedelta(milliseconds=100)
# Checks are counted instead of seconds, because a suspended process makes none.
_CHECKS_UNTIL_BLOCKED = 10
_LOGGED_FRAMES = 15
_REPEAT_SECONDS = 600.0  # after this time, a block by the same subscriber is logged again


@attrs.define(eq=False)
class _Probe:
    """A callback that the loop has not run yet."""

    sent_at: float = attrs.Factory(time.monotonic)
    missed_checks: int = 0
    blocking_call: HandlerCall | None = None
    stopped_calls: set[HandlerCall] = attrs.Factory(set)


class LoopWatch:
    """Watches the loop between ``start`` and ``stop``. Thread-safe."""

    def __init__(self, supervisor: CallSupervisor) -> None:
        self._supervisor = supervisor
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_thread_id: int | None = None
        self._probe: _Probe | None = None
        self._misuse = _misuse.scoped()
        self._is_needed: Callable[[], bool] = lambda: False
        self._on_resume: Callable[[], None] = lambda: None
        self._lock = threading.Lock()
        self._runner = PeriodicRunner(
            "durable-loop-watch", [PeriodicTask(self._check, self._report_error)]
        )

    @property
    def is_blocked(self) -> bool:
        """Whether the loop has not responded for about a second."""
        probe = self._probe
        return probe is not None and probe.missed_checks >= _CHECKS_UNTIL_BLOCKED

    @property
    def is_closed(self) -> bool:
        """Whether the loop is closed, or was never used."""
        return self._loop is None or self._loop.is_closed()

    def start(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        is_needed: Callable[[], bool],
        on_resume: Callable[[], None],
    ) -> None:
        """Start the thread. It leaves the loop alone unless ``is_needed`` returns true."""
        self._loop = loop
        self._is_needed = is_needed
        self._on_resume = on_resume
        self._send_probe(loop)  # its response identifies the loop's thread
        self._runner.start()

    def stop(self) -> None:
        """Stop the thread. Idempotent."""
        self._runner.shutdown(_INTERVAL)

    def blockage(self) -> str | None:
        """Describe the state of a blocked loop."""
        probe = self._probe
        if probe is None or not self.is_blocked:
            return None
        seconds = time.monotonic() - probe.sent_at
        call = probe.blocking_call
        cause = "" if call is None else f" by subscriber {call.subscriber!r}"
        return f"the event loop has been blocked{cause} for {seconds:.0f} s"

    def overdue_calls(self) -> list[HandlerCall]:
        """Return the calls that may be blocking the loop beyond their timeout, and cannot end."""
        probe = self._probe
        if probe is None or not self.is_blocked:
            return []
        if (blocking_call := probe.blocking_call) is not None:
            return [blocking_call] if blocking_call.clock.remaining_seconds() <= 0 else []
        # A task that a handler has created does not show its call, so it may be any of them.
        calls = self._calls()
        timeouts = [call.clock.timeout_seconds for call in calls if call.clock.timeout is not None]
        return calls if time.monotonic() - probe.sent_at > max(timeouts, default=math.inf) else []

    def _calls(self) -> list[HandlerCall]:
        return [call for call in self._supervisor.calls() if call.uses_loop]

    def _check(self) -> dt.timedelta:
        loop = self._loop
        probe = self._probe
        if loop is None or loop.is_closed():
            return _INTERVAL
        if probe is not None:
            self._note_missed_check(loop, probe)
        elif self._is_needed():
            self._send_probe(loop)
        return _INTERVAL

    def _send_probe(self, loop: asyncio.AbstractEventLoop) -> None:
        self._probe = _Probe()
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(self._respond)

    def _respond(self) -> None:
        self._loop_thread_id = threading.get_ident()
        with self._lock:
            was_blocked = self.is_blocked
            for call in self._probe.stopped_calls if self._probe else ():
                call.clock.start()
            self._probe = None
        if was_blocked:
            self._on_resume()

    def _note_missed_check(self, loop: asyncio.AbstractEventLoop, probe: _Probe) -> None:
        task = asyncio.current_task(loop)
        calls = self._calls()
        with self._lock:
            if self._probe is not probe:
                return
            probe.missed_checks += 1
            probe.blocking_call = next((call for call in calls if task in call.tasks), None)
            for call in calls:
                if call is probe.blocking_call and call in probe.stopped_calls:
                    probe.stopped_calls.remove(call)
                    call.clock.start()
                elif call is not probe.blocking_call and call not in probe.stopped_calls:
                    probe.stopped_calls.add(call)
                    call.clock.stop(since=probe.sent_at if probe.missed_checks == 1 else None)
        # A test's loop is stopped between its fixtures.
        if probe.missed_checks == _CHECKS_UNTIL_BLOCKED and loop.is_running() and self._is_needed():
            self._log(probe.blocking_call)

    def _log(self, call: HandlerCall | None) -> None:
        subscriber = None if call is None else call.subscriber
        frame = sys._current_frames().get(self._loop_thread_id or 0)  # noqa: SLF001  # documented
        stack = "".join(traceback.format_stack(frame, _LOGGED_FRAMES)) if frame else "unknown"
        self._misuse.once("blocked-event-loop", subscriber, every=_REPEAT_SECONDS).warn(
            "%s the event loop for more than a second, so async subscribers wait in this process. "
            "Use a plain def, or await an async version of the call. It is at:\n%s",
            "a task has blocked" if call is None else f"subscriber {subscriber!r} has blocked",
            stack.rstrip(),
        )

    def _report_error(self, error: BaseException) -> dt.timedelta:
        _logger.error("failed to check the event loop", exc_info=error)
        return dt.timedelta(seconds=10)
