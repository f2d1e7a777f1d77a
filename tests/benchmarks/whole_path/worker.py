"""The worker of a service: in the process that commits the events, or in separate ones."""

from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, wait

from tests.benchmarks.whole_path.services import Handled, Service
from tests.support.costs.databases import BenchError

_START = "start"
_STARTED = "started"


class LocalWorker:
    """Runs in the process of the service that commits the events."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._handled: list[Handled] = []
        service.on_handled = self._handled.append

    def start(self) -> None:
        self._service.start()

    def handled(self) -> list[Handled]:
        """Return the effects that are committed so far."""
        return self._handled


class SeparateWorker:
    """Controls the processes that run ``serve_worker``.

    The times that they report are comparable, because all processes share the monotonic clock.
    """

    def __init__(self, commands: Sequence[Connection], reports: Sequence[Connection]) -> None:
        self._commands = commands
        self._reports = reports
        self._handled: list[Handled] = []
        self._started = 0

    def start(self) -> None:
        for pipe in self._commands:
            pipe.send(_START)
        while self._started < len(self._commands):
            self._receive(timeout=None)

    def handled(self) -> list[Handled]:
        """Return the effects that are committed so far, in the order of their commits."""
        while self._receive(timeout=0):
            pass
        return sorted(self._handled, key=lambda effect: effect.committed_at)

    def _receive(self, timeout: float | None) -> bool:
        ready = wait(self._reports, timeout)
        for pipe in ready:
            try:
                report = pipe.recv()
            except EOFError:
                raise BenchError("a worker process has ended") from None
            if report == _STARTED:
                self._started += 1
            else:
                self._handled.append(report)
        return bool(ready)


def serve_worker(service: Service, commands: Connection, reports: Connection) -> None:
    """Start the worker when told to, and report each effect until the other process has ended."""
    # A report is one small write to a pipe, so the handlers' threads need no lock.
    service.on_handled = reports.send
    with suppress(EOFError):
        commands.recv()
        service.start()
        reports.send(_STARTED)
        commands.recv()
