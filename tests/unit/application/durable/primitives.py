"""The threads, locks and event loop that the package uses, on a ``Simulation``."""

import contextlib
import math
from collections.abc import Callable

import attrs

from tests.unit.application.durable.simulation import Simulation


@attrs.define
class SimulatedThread:
    """Replaces ``JoinableThread``."""

    simulation: Simulation
    name: str
    work: Callable[[], object]
    _is_alive: bool = False

    def start(self):
        self.simulation.start_thread(self.name, self._run)
        self._is_alive = True

    def is_alive(self):
        return self._is_alive

    def join(self, timeout=math.inf):
        self.simulation.wait(lambda: not self._is_alive, timeout)

    def _run(self):
        try:
            self.work()
        finally:
            self._is_alive = False


@attrs.define
class SimulatedPool:
    """Replaces ``ReusedThreads``."""

    simulation: Simulation

    def start(self, task):
        self.simulation.start_thread(task.name, task.run)

    def end(self):
        pass


@attrs.define
class SimulatedWakeUp:
    """Replaces ``WakeUp``."""

    simulation: Simulation
    _is_notified: bool = False

    def notify(self):
        self._is_notified = True

    def sleep(self, seconds):
        was_notified = self.simulation.wait(lambda: self._is_notified, seconds)
        self._is_notified = False
        return was_notified


@attrs.define
class SimulatedLock:
    """Replaces a ``threading.Lock`` that is held during a wait."""

    simulation: Simulation
    _is_locked: bool = False

    def acquire(self, blocking=True, timeout=math.inf):
        if self._is_locked and blocking:
            self.simulation.wait(lambda: not self._is_locked, timeout)
        was_free = not self._is_locked
        self._is_locked = True
        return was_free

    def release(self):
        self._is_locked = False


@attrs.define
class SimulatedWatchdog:
    """Replaces ``Watchdog``."""

    simulation: Simulation

    @contextlib.contextmanager
    def watching(self, seconds, on_overdue):
        has_ended = False

        def watch():
            delay = seconds
            while delay is not None and not self.simulation.wait(lambda: has_ended, delay):
                delay = on_overdue()

        self.simulation.start_thread("watchdog", watch)
        try:
            yield
        finally:
            has_ended = True


@attrs.define
class SimulatedWorkers:
    """Implements ``IWorkers``."""

    simulation: Simulation
    is_closed: bool = False

    def start(self, name, work):
        self.simulation.start_thread(name, work)

    def blocking(self, function):
        return function()

    def wait(self, future, seconds):
        self.simulation.wait(future.done, seconds)

    def wait_together(self, future):
        self.simulation.wait(future.done)

    def close(self):
        self.is_closed = True


@attrs.define
class SimulatedLoop:
    """An event loop that runs each callback at once, unless a task blocks it."""

    blocking_task: object = None
    has_closed: bool = False
    _callbacks: list[Callable[[], object]] = attrs.Factory(list)

    def call_soon_threadsafe(self, callback):
        self._callbacks.append(callback)
        if self.blocking_task is None:
            self.resume()

    def resume(self):
        self.blocking_task = None
        while self._callbacks:
            self._callbacks.pop(0)()

    def is_closed(self):
        return self.has_closed

    def is_running(self):
        return not self.has_closed
