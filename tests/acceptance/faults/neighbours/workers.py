"""Supervises two ``pragmatic-ddd run`` processes, as an orchestrator does."""

import contextlib
import ctypes
import http.client
import os
import re
import signal
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from pathlib import Path

import attrs
import sqlalchemy as sa

import pragmatic_ddd_cli
from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable.supervisor import Supervisor

_PATIENCE_SECONDS = 120
_GRACE_SECONDS = 25
_PROBE_INTERVAL_SECONDS = 1
_APP = "tests.acceptance.faults.neighbours.service:create_worker"


@attrs.define(eq=False)
class Worker:
    """One process. ``port`` is known once it has started, and ``kill_at`` once it has SIGTERM."""

    child: Child
    log: Path
    port: int | None = None
    kill_at: float | None = None
    probed_at: float = 0.0
    has_failed_liveness: bool = False

    def terminate(self) -> None:
        if self.kill_at is None:  # a second signal would end it at once
            self.kill_at = time.monotonic() + _GRACE_SECONDS
            print(f"{self.log.stem} gets SIGTERM")
            self.child.send(signal.SIGTERM)

    def probe(self) -> None:
        """Stop it if it reports that it is not live."""
        if self.port is None:
            found = re.search(r"serving health checks on \S+ port (\d+)\n", self.log.read_text())
            self.port = int(found[1]) if found else None
            return
        if time.monotonic() < self.probed_at + _PROBE_INTERVAL_SECONDS:
            return
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=0.5)
        # A stalled process does not respond. A restart would hide what it does afterwards.
        with (
            contextlib.closing(connection),
            contextlib.suppress(OSError, http.client.HTTPException),
        ):
            connection.request("GET", "/healthz")
            response = connection.getresponse()
            if response.status != HTTPStatus.OK:
                print(f"{self.log.stem} is not live: {response.read().decode()}")
                self.has_failed_liveness = True
                self.terminate()
        self.probed_at = time.monotonic()


class Workers(Supervisor):
    """Replaces the workers that have ended or are not live, during every wait.

    Attributes:
        started: Every worker so far.
    """

    def __init__(self, engine: sa.Engine, folder: Path, variables: Mapping[str, str]) -> None:
        super().__init__(engine, folder, _PATIENCE_SECONDS)
        self.started: list[Worker] = []
        self._variables = variables
        self._current: list[Worker] = []

    def start(self) -> None:
        self._current.append(self._start_worker())
        self._current.append(self._start_worker())
        self.wait(lambda: all(worker.port for worker in self._current), "the workers to start")

    def close(self) -> None:
        for worker in self._current:
            worker.child.send(signal.SIGKILL)
            worker.child.wait(self.patience)
        super().close()

    def deploy(self) -> None:
        """Perform a rolling restart."""
        for slot in range(len(self._current)):
            self._restart(slot)

    def _restart(self, slot: int) -> None:
        self.wait(lambda: self._current[slot].port, "a worker to start")
        old = self._current[slot]
        old.terminate()
        self.wait(
            lambda: self._current[slot] is not old and self._current[slot].port, "a new worker"
        )

    def wait(self, condition: Callable[[], object], what: str) -> None:
        def supervise_and_check() -> object:
            self.supervise()
            return condition()

        super().wait(supervise_and_check, what)

    def supervise(self) -> None:
        for slot, worker in enumerate(self._current):
            if worker.child.has_ended():
                print(f"{worker.log.stem} has exited with {worker.child.status}")
                self._current[slot] = self._start_worker()
            elif worker.kill_at is None:
                worker.probe()
            elif time.monotonic() > worker.kill_at:
                self.problems.append(f"{worker.log.stem} outlived SIGTERM by {_GRACE_SECONDS} s")
                worker.child.send(signal.SIGKILL)
                worker.child.wait(self.patience)

    def has_logged(self, text: str) -> bool:
        return any(text in worker.log.read_text() for worker in self.started)

    def _start_worker(self) -> Worker:
        log = self.folder / f"worker-{len(self.started) + 1}.log"
        log.touch()
        self.engine.dispose()
        child = Child.start(log.stem, self._run_command, log=log)
        self.started.append(Worker(child, log))
        return self.started[-1]

    def _run_command(self) -> None:
        """Run the command in a fork, because the imports would take most of the part's time."""
        os.environ.update(self._variables)
        status = pragmatic_ddd_cli.main(["run", "--app", _APP, "--health-port", "0"])
        # Unlike the os._exit of other forks, this waits for threads and calls the exit handlers.
        ctypes.pythonapi.Py_Exit(status)
