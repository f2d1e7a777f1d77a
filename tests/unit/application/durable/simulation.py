"""Threads that take turns on a simulated clock, so that no test depends on the machine's speed.

Only one thread runs at a time, until it waits. The next is the first whose wait is over. If there
is none, the clock jumps to the earliest end of a wait.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable

import attrs

START = 1000.0

_PATIENCE_SECONDS = 60  # real time, for a thread that never passes its turn on
_LONGEST_TEST_WAIT_SECONDS = 600
_MAX_WAITS_AT_ONE_TIME = 1000


class _SimulationEnded(BaseException):
    """Unwinds the threads that are still waiting at the end of a test."""


@attrs.define(eq=False)
class _Wait:
    condition: Callable[[], object]
    until: float
    is_of_test: bool
    turn: threading.Semaphore = attrs.Factory(lambda: threading.Semaphore(0))


class Simulation:
    """Also replaces the module ``time``, for its own threads and the test's.

    Attributes:
        now: The monotonic time. A test that changes it stalls the process: no thread runs.
        can_start_threads: If false, starting a thread fails, as it does at a process's limit.
    """

    def __init__(self) -> None:
        self.now = START
        self.can_start_threads = True
        self._test_thread = threading.current_thread()
        self._threads: list[threading.Thread] = []
        self._waits: list[_Wait] = []
        self._waits_at_this_time = 0
        self._errors: list[BaseException] = []
        self._has_ended = False

    @property
    def elapsed(self) -> float:
        return self.now - START

    def is_own_thread(self) -> bool:
        thread = threading.current_thread()
        return thread is self._test_thread or thread in self._threads

    def monotonic(self) -> float:
        return self.now if self.is_own_thread() else time.monotonic()

    def sleep(self, seconds: float) -> None:
        if self.is_own_thread():
            self.run(seconds)
        else:  # a thread that another test has left behind
            time.sleep(seconds)

    def run(self, seconds: float = 0) -> None:
        """Let the other threads run, up to and including what is due after this time."""
        self.wait(lambda: False, seconds)

    def wait(self, condition: Callable[[], object], seconds: float = math.inf) -> bool:
        """Let the other threads run until the condition is true, and return whether it is."""
        if self._has_ended:
            raise _SimulationEnded
        is_of_test = threading.current_thread() is self._test_thread
        needs_limit = is_of_test and seconds == math.inf
        until = self.now + (_LONGEST_TEST_WAIT_SECONDS if needs_limit else seconds)
        wait = _Wait(condition, until, is_of_test)
        self._waits.append(wait)
        self._pass_turn()
        self._await_turn(wait)
        assert not (is_of_test and self._is_spinning()), "a thread loops without waiting"
        assert not needs_limit or condition(), "the test would wait forever"
        return bool(condition())

    def start_thread(self, name: str, work: Callable[[], object]) -> None:
        """Start a thread, which first runs when the caller waits."""
        if not self.can_start_threads or self._has_ended:
            raise RuntimeError("can't start new thread")
        wait = _Wait(lambda: True, self.now, is_of_test=False)
        thread = threading.Thread(target=self._run_thread, args=(wait, work), name=name)
        thread.daemon = True
        self._waits.append(wait)
        self._threads.append(thread)
        thread.start()

    def end(self) -> None:
        """End all threads, and raise the first error that one of them has not handled."""
        self._has_ended = True
        for wait in self._waits:
            wait.turn.release()
        for thread in self._threads:
            thread.join(_PATIENCE_SECONDS)
            assert not thread.is_alive(), f"thread {thread.name} has not ended"
        if self._errors:
            raise self._errors[0]

    def _is_spinning(self) -> bool:
        return self._waits_at_this_time > _MAX_WAITS_AT_ONE_TIME

    def _run_thread(self, wait: _Wait, work: Callable[[], object]) -> None:
        try:
            with contextlib.suppress(_SimulationEnded):
                self._await_turn(wait)
                work()
        except BaseException as error:  # noqa: BLE001  # raised by `end`
            self._errors.append(error)
        if not self._has_ended:
            self._pass_turn()

    def _await_turn(self, wait: _Wait) -> None:
        has_turn = wait.turn.acquire(timeout=_PATIENCE_SECONDS if wait.is_of_test else None)
        assert has_turn, "a thread is blocked outside the simulation"
        if self._has_ended:
            raise _SimulationEnded

    def _pass_turn(self) -> None:
        self._waits_at_this_time += 1
        if not (ready := self._ready()):
            self.now = min(wait.until for wait in self._waits)
            self._waits_at_this_time = 0
            ready = self._ready()
        # The test comes last, so that it sees a state in which nothing else can happen.
        chosen = min(ready, key=lambda wait: wait.is_of_test)
        if self._is_spinning():
            chosen = next(wait for wait in self._waits if wait.is_of_test)
        self._waits.remove(chosen)
        chosen.turn.release()

    def _ready(self) -> list[_Wait]:
        return [wait for wait in self._waits if wait.until <= self.now or wait.condition()]
