"""What all runs share: writers and workers that are never restarted, and the final verdict."""

import abc
import time
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable.supervisor import Supervisor
from tests.acceptance.faults.replicas.service import DELIVERIES, JOURNAL
from tests.acceptance.faults.replicas.verdict import Entry, judge

_PATIENCE_SECONDS = 300


class Run(Supervisor, abc.ABC):
    """The processes of a run. A quarter of its events precede the fault, and a quarter follow."""

    def __init__(self, database_url: str, folder: Path, *, events: int, orders: int) -> None:
        # Without a pool, the first query after a failover reaches the new primary.
        engine = sa.create_engine(database_url, poolclass=sa.NullPool)
        super().__init__(engine, folder, _PATIENCE_SECONDS)
        self._events = events
        self._orders = orders
        self._confirmed_file = folder / "confirmed"
        self._confirmed_file.touch()
        self._workers: list[Child] = []
        self._writers: list[Child] = []

    def start(self) -> None:
        """Start the processes, and wait until the time for the fault has come."""
        self._start_processes()
        self.wait(lambda: self._count(JOURNAL) >= self._events // 4, "the events before the fault")

    def wait_for_recovery(self) -> None:
        """Wait until an event that is raised from now on has been handled for each order."""
        is_new = JOURNAL.c.raised_at > time.monotonic()
        recovered = sa.select(JOURNAL.c.order_id).where(is_new).distinct()
        self.wait(lambda: len(self.rows(recovered)) == self._orders, "every order to recover")

    def finish(self) -> dict[str, Any]:
        """Let the remaining events pass, stop the processes, and return the figures."""
        total = max(self._events, len(self._confirmed()) + self._events // 4)
        self.wait(lambda: len(self._confirmed()) >= total, "the events after the fault")
        self._stop_writing()
        try:
            self.wait(self._is_drained, "all calls and empty queues")
        except TimeoutError as error:
            self.problems.append(str(error))
        self._stop_all(self._workers)
        return {**self._judge(), "problems": self.problems}

    @abc.abstractmethod
    def _start_processes(self) -> None: ...

    @abc.abstractmethod
    def _stored(self) -> set[str]:
        """Return the ids of the events whose commits are in the databases."""

    def _stop_writing(self) -> None:
        self._stop_all(self._writers)

    def _stop_all(self, children: list[Child]) -> None:
        for child in children:
            if child.has_ended():
                self.problems.append(f"a process exited by itself with {child.status}")
            else:
                self.stop(child)

    def _is_drained(self) -> bool:
        is_unfinished = DELIVERIES.c.seq.is_not(None)
        return not self._judge()["lost"] and not self._count(DELIVERIES, is_unfinished)

    def _judge(self) -> dict[str, float]:
        rows = self.rows(sa.select(*JOURNAL.c[Entry._fields]).order_by(JOURNAL.c.id))
        stored = self._stored()
        return judge([Entry(*row) for row in rows], confirmed=self._confirmed(), stored=stored)

    def _confirmed(self) -> set[str]:
        return set(self._confirmed_file.read_text().split())

    def _count(self, table: sa.Table, *where: sa.ColumnElement[bool]) -> int:
        count: int = self.rows(sa.select(sa.func.count()).select_from(table).where(*where))[0][0]
        return count
