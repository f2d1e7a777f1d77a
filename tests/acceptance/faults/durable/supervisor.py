"""Forks the processes of a run, and watches them while it waits."""

import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from tests.acceptance.faults.children import Child

_POLL_SECONDS = 0.25


class Supervisor:
    """The parent of a run's processes. Its own process has one thread, so that it can fork.

    Attributes:
        patience: The seconds after which any wait ends.
    """

    def __init__(self, engine: sa.Engine, folder: Path, patience: float) -> None:
        self.engine = engine
        self.folder = folder
        self.patience = patience
        self.problems: list[str] = []
        self._children: list[Child] = []

    def start_program(self, program: Callable[[], None]) -> Child:
        """Fork a worker, and wait until it is running or has ended."""
        if (child := self._started(program)).status == 1:
            # On a busy machine, a start can exceed the timeouts that follow from the short leases.
            print("a worker failed to start, and is started once more")
            self._children.remove(child)
            child = self._started(program)
        return child

    def _started(self, program: Callable[[], None]) -> Child:
        child = self.fork(program)
        ready = self.folder / f"ready-{child.pid}"
        self.wait(lambda: ready.exists() or child.has_ended(), "a worker to start")
        return child

    def fork(self, work: Callable[[], None]) -> Child:
        self.engine.dispose()
        self._children.append(Child.start("a worker", work, log=self.folder / "workers.log"))
        return self._children[-1]

    def stop(self, child: Child) -> None:
        if status := child.end(self.patience):
            self.problems.append(f"a worker exited with {status} after SIGTERM")

    def kill(self, child: Child) -> None:
        child.send(signal.SIGKILL)
        if (status := child.wait(self.patience)) != -signal.SIGKILL:
            raise RuntimeError(f"expected a running worker, got the exit code {status}")

    def close(self) -> None:
        for child in self._children:
            child.send(signal.SIGKILL)
            child.wait(60)
        self.engine.dispose()

    def wait(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + self.patience
        while not condition():
            if (
                any(child.has_ended() and child.status == 1 for child in self._children)
                and not condition()
            ):
                raise RuntimeError(f"a worker has failed; see {self.folder}/workers.log")
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {self.patience:g} s for {what}")
            time.sleep(_POLL_SECONDS)

    def rows(self, query: sa.Select[Any]) -> list[sa.Row[Any]]:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            return list(connection.execute(query))
