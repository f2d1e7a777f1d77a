"""The worker of a service: in the process that commits the events, or in one of its own."""

from contextlib import suppress
from multiprocessing.connection import Connection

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
    """Controls the process that runs ``serve_worker``.

    The times that it reports are comparable, because all processes share the monotonic clock.
    """

    def __init__(self, commands: Connection, reports: Connection) -> None:
        self._commands = commands
        self._reports = reports
        self._handled: list[Handled] = []
        self._is_started = False

    def start(self) -> None:
        self._commands.send(_START)
        while not self._is_started:
            self._receive()

    def handled(self) -> list[Handled]:
        """Return the effects that are committed so far."""
        while self._reports.poll():
            self._receive()
        return self._handled

    def _receive(self) -> None:
        try:
            report = self._reports.recv()
        except EOFError:
            raise BenchError("the worker process has ended") from None
        if report == _STARTED:
            self._is_started = True
        else:
            self._handled.append(report)


def serve_worker(service: Service, commands: Connection, reports: Connection) -> None:
    """Start the worker when told to, and report each effect until the other process has ended."""
    # A report is one small write to a pipe, so the handlers' threads need no lock.
    service.on_handled = reports.send
    with suppress(EOFError):
        commands.recv()
        service.start()
        reports.send(_STARTED)
        commands.recv()
