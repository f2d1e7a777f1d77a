"""The lifecycle of a server, tracked through a pid file in its state folder."""

import datetime as dt
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from tests.services.error import ServiceError
from tests.services.folder import TEMPORARY, exclusive
from tests.services.port import Port
from tests.services.process import Process, freeze, launch
from tests.services.server import IServer
from tests.support.waiting import holds

START_LIMIT = dt.timedelta(minutes=3)
STOP_LIMIT = dt.timedelta(seconds=45)


class ServiceState(StrEnum):
    """The state that ``status`` reports."""

    UP = "up"
    STARTING = "starting"
    DOWN = "down"
    TAKEN = "taken"  # down, and another process uses one of its ports


@dataclass(frozen=True)
class Service:
    """Starts and stops one server. Thread-safe and process-safe."""

    server: IServer

    @property
    def name(self) -> str:
        return self.server.name

    @property
    def url(self) -> str:
        return self.server.url

    @property
    def folder(self) -> Path:
        return self.server.folder

    @property
    def log(self) -> Path:
        """The server's output, appended across restarts."""
        return self.folder / "log"

    @property
    def process(self) -> Process | None:
        """The server's process, or None when it is down."""
        return Process.read(self.folder / "pid")

    @property
    def state(self) -> ServiceState:
        if self.process is None:
            return ServiceState.DOWN if self.taken_port is None else ServiceState.TAKEN
        return ServiceState.UP if self._answers() else ServiceState.STARTING

    @property
    def taken_port(self) -> Port | None:
        """The first of its ports that accepts connections."""
        return next((port for port in self.server.ports if port.accepts()), None)

    def install(self) -> None:
        """Download and create what the server needs, without starting it.

        Raises:
            ServiceError: A step failed, or one of its ports is in use.
        """
        with exclusive(self.folder):
            if self.process is None:
                self._prepare()

    def start(self) -> None:
        """Start the server if needed, and wait until it responds.

        Raises:
            ServiceError: It exited, or timed out and is still running.
        """
        with exclusive(self.folder):
            process = self.process or self._launch()
            holds(lambda: not process.is_alive() or self._answers(), START_LIMIT)
            if not process.is_alive():
                raise ServiceError("the server exited during startup", self.log)
            if not self._answers():
                raise ServiceError(f"the server did not respond within {START_LIMIT}", self.log)

    def stop(self) -> None:
        """Shut the server down cleanly and wait for it to exit. Its data is kept.

        Raises:
            ServiceError: It did not exit in time.
        """
        self._end(self.server.stop_signal)

    def kill(self) -> None:
        """Kill the server to simulate a crash. ``start`` recovers its data."""
        self._end(signal.SIGKILL)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the server's process during the block. Its connections stay open.

        Raises:
            ServiceError: It is not running, or did not freeze in time.
        """
        process = self.process
        if process is None:
            raise ServiceError("cannot freeze a server that is not running", self.log)
        try:
            freeze(process.pid)
            yield
        finally:
            process.send(signal.SIGCONT)

    def _prepare(self) -> None:
        self.server.clean_up()
        port = self.taken_port
        if port is not None:
            raise ServiceError(f"port {port.number} is in use by {port.owner()}; {port.remedy}")
        temporary = self.folder / TEMPORARY
        shutil.rmtree(temporary, ignore_errors=True)
        temporary.mkdir(exist_ok=True)
        self.server.prepare()

    def _launch(self) -> Process:
        self._prepare()
        process = launch(
            self.server.command(),
            cwd=self.folder,
            log=self.log,
            environment={"TMPDIR": str(self.folder / TEMPORARY), **self.server.environment()},
        )
        process.write(self.folder / "pid")
        return process

    def _answers(self) -> bool:
        try:
            return self.server.answers()
        except OSError:
            return False

    def _end(self, how: signal.Signals) -> None:
        with exclusive(self.folder):
            process = self.process
            if process is not None:
                process.send(how)
                if not process.has_ended(STOP_LIMIT):
                    raise ServiceError(
                        f"the server did not stop within {STOP_LIMIT}; "
                        f"try: python3 tests/services kill {self.name}"
                    )
            self.server.clean_up()
            (self.folder / "pid").unlink(missing_ok=True)
