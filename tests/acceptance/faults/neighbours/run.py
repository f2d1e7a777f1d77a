"""One run: it commits healthy and bad jobs, and reads what has become of them."""

import json
import time
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_app import enqueue
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.part import Case
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.jobs import HEALTHY_JOBS, Numbered
from tests.acceptance.faults.neighbours.service import ORDERED_SUBSCRIBERS, create_application
from tests.acceptance.faults.neighbours.trace import Trace
from tests.acceptance.faults.neighbours.verdict import judge
from tests.acceptance.faults.neighbours.workers import Workers

_BURST = 56  # of each of three job classes before each restart, which makes 504
_BURST_STEPS = 4
_TRICKLE_SECONDS = 1
_MAX_BACKLOG = 50
_ORDERS = 4
_DELIVERIES = shop.TABLES.deliveries


class Run(Workers):
    """The state of a run.

    Attributes:
        trace: What the bad jobs have done.
        crash_statuses: The exit statuses of a worker that a bad job has killed.
        blocks_loop: Whether a bad job may block the event loop, and so fail a liveness check.
    """

    def __init__(self, case: Case, database_url: str, folder: Path) -> None:
        variables = {
            "NEIGHBOURS_SCENARIO": case.scenario,
            "NEIGHBOURS_STYLE": case.style,
            "NEIGHBOURS_DATABASE": database_url,
            "NEIGHBOURS_FOLDER": str(folder),
        }
        super().__init__(sa.create_engine(database_url), folder, variables)
        self.trace = Trace(folder / "bad.jsonl")
        self.crash_statuses: Collection[int] = ()
        self.blocks_loop = False
        self._expected: set[Call] = set()
        self._messages = 0
        self._number = 0
        self._step = 0
        self._trickle_at = float("inf")
        self._app = create_application(self.engine, case.scenario, folder)
        shop.Base.metadata.create_all(self.engine)
        with self._app.session() as session, session.begin():
            session.add_all(shop.Order(id=number) for number in range(_ORDERS))

    def close(self) -> None:
        super().close()
        self._app.store.close()

    def burst(self, bad_jobs: Iterable[Numbered] = ()) -> None:
        """Commit a third of the healthy jobs, and some events, together with these jobs."""
        self.write(bad_jobs, jobs=_BURST, steps=_BURST_STEPS)

    def start_trickle(self) -> None:
        """Commit a few healthy jobs and events each second, for a fault that outlasts a burst."""
        self._trickle_at = time.monotonic()

    def write(self, bad_jobs: Iterable[Numbered] = (), *, jobs: int = 0, steps: int = 0) -> None:
        """Commit the bad jobs, this many jobs of each healthy class, and events of each order."""
        new_jobs = list(bad_jobs)
        for number in range(self._number, self._number + jobs):
            for name, job_class in HEALTHY_JOBS.items():
                new_jobs.append(job_class(number=number))
                self._expected.add(Call(name, number, 0))
        with self._app.session() as session, session.begin():
            for job in new_jobs:
                enqueue(session, job)
            for order in session.scalars(sa.select(shop.Order)).all():
                for step in range(self._step, self._step + steps):
                    order.collect_event(
                        shop.Changed(aggregate_id=str(order.id), step=step, raised_at=0)
                    )
                    self._expected |= {Call(name, order.id, step) for name in ORDERED_SUBSCRIBERS}
        self._number += jobs
        self._step += steps
        self._messages += len(new_jobs) + steps * _ORDERS

    def supervise(self) -> None:
        super().supervise()
        if time.monotonic() < self._trickle_at:
            return
        if self._backlog() < _MAX_BACKLOG:  # or a busy machine would never catch up
            # Events come less often, because each has two subscribers on each order.
            self.write(jobs=1, steps=int(self._number % 3 == 0))
        self._trickle_at = time.monotonic() + _TRICKLE_SECONDS

    def _backlog(self) -> int:
        """Return roughly how many healthy calls have not finished."""
        query = sa.select(sa.func.count()).where(_DELIVERIES.c.status == "DONE")
        [(done,)] = self.rows(query)
        return len(self._expected) - done

    def drain(self) -> None:
        """Stop the traffic, and wait until only dead letters and their successors remain."""
        self._trickle_at = float("inf")
        self.wait(self._is_drained, "the remaining jobs and events")

    def _is_drained(self) -> bool:
        [(stored,)] = self.rows(sa.select(sa.func.count(_DELIVERIES.c.message_id.distinct())))
        return stored == self._messages and not self._pending(sa.true())

    def wait_for_bad_jobs(self, count: int) -> list[sa.Row[Any]]:
        """Return their deliveries once there are this many, and none can run any more."""
        is_bad = _DELIVERIES.c.subscriber.startswith("bad")
        query = sa.select(_DELIVERIES).where(is_bad).order_by(_DELIVERIES.c.id)
        self.wait(
            lambda: len(self.rows(query)) >= count and not self._pending(is_bad),
            "the bad jobs to end",
        )
        return self.rows(query)

    def _pending(self, condition: sa.ColumnElement[bool]) -> bool:
        columns = _DELIVERIES.c
        unfinished = self.rows(
            sa.select(columns.queue_key, columns.status).where(condition, columns.seq.is_not(None))
        )
        blocked = {row.queue_key for row in unfinished if row.status == "FAILED"}
        return any(row.queue_key not in blocked for row in unfinished)

    def expect(self, what: str, found: object, *allowed: object) -> None:
        if found not in allowed:
            self.problems.append(f"expected {what}: {' or '.join(map(str, allowed))}, got {found}")

    def finish(self) -> dict[str, Any]:
        """Let the workers finish, and return the figures."""
        (self.folder / "released").touch()
        try:
            self.drain()
        except TimeoutError as error:
            self.problems.append(str(error))
        self._check_workers()
        failed = self.rows(sa.select(_DELIVERIES).where(_DELIVERIES.c.status == "FAILED"))
        for row in failed:
            print(f"dead letter {_call_of(row)}: {row.last_error}")
        journal = self.rows(sa.select(shop.JOURNAL).order_by(shop.JOURNAL.c.id))
        counts = judge(
            expected=self._expected,
            journal=[Call(row.subscriber, row.order_id, row.step) for row in journal],
            traced=[note.call for note in Trace(self.folder / "healthy.jsonl").read("end")],
            bad_notes=self.trace.read("start", "end"),
            dead_letters=[_call_of(row) for row in failed],
            calls=Trace(self.folder / "calls.jsonl").read("call", "call_after_interruption"),
        )
        return {
            "jobs": self._number * len(HEALTHY_JOBS),
            "events": self._step * _ORDERS,
            "workers": len(self.started),
            **counts,
            "problems": self.problems,
        }

    def _check_workers(self) -> None:
        for worker in self.started:
            name = worker.log.stem
            if worker.has_failed_liveness and not self.blocks_loop:
                self.problems.append(f"{name} failed its liveness check")
            allowed = {None, *self.crash_statuses}
            if worker.kill_at is not None:
                allowed.add(0)
            # A blocked loop prevents the clean-up. On a busy machine, a start can time out.
            if (worker.kill_at is not None and self.blocks_loop) or worker.port is None:
                allowed.add(1)
            if worker.child.status not in allowed:
                self.problems.append(f"{name} exited with {worker.child.status}")


def _call_of(delivery: sa.Row[Any]) -> Call:
    payload = json.loads(delivery.payload)
    number = payload["number"] if "number" in payload else int(delivery.aggregate_id)
    return Call(delivery.subscriber, number, payload["step"])
