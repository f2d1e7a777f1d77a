"""One run: it adds a read model to a service with a history, and then rebuilds it."""

import collections
import functools
import json
import signal
import subprocess
import sys
from pathlib import Path

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.operations import ReadModelPhase
from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable.supervisor import Supervisor
from tests.acceptance.faults.durable.verdict import Call, Entry, judge
from tests.acceptance.faults.failpoints import Trap
from tests.acceptance.faults.rebuild import processes
from tests.acceptance.faults.rebuild.service import JOURNALS, READ_MODEL, Base, Order, Service
from tests.support.script import ROOT, child_environment

COUNTS = ("calls", "archived", "interrupted_loads")
VIOLATIONS = ("missing", "applied_twice", "overtaken", "phantoms")

_ORDER_IDS = range(9)
_WRITERS = 3
_FIRST_STEPS = 60  # so that a load has several batches, which end within an aggregate


class Run(Supervisor):
    """The state of a run.

    Attributes:
        figures: The sums of all checks.
    """

    def __init__(self, service: Service, folder: Path, patience: float, trap: Trap | None) -> None:
        self._service = service
        self._trap = trap
        self._app = service.synchronous().application()
        self._workers: list[Child] = []
        self.figures = collections.Counter(dict.fromkeys((*COUNTS, *VIOLATIONS), 0))
        super().__init__(self._app.engine, folder, patience)
        Base.metadata.create_all(self.engine)

    def close(self) -> None:
        super().close()
        self._app.store.close()

    def add_read_model(self) -> None:
        """Let a release without it produce a history, and replace that in a rolling deploy."""
        old_release = attrs.evolve(self._service, has_read_model=False)
        old_worker = self._start_worker(old_release)
        if self._service.topic is not None:
            self._start_worker(old_release, roles="relay")
        with self._app.session() as session, session.begin():
            for order_id in _ORDER_IDS:
                order = Order(id=order_id, step=0)
                order.change(times=_FIRST_STEPS)
                session.add(order)
        for number in range(_WRITERS):
            order_ids = _ORDER_IDS[number::_WRITERS]
            self.fork(functools.partial(processes.write, old_release, self.folder, order_ids))
        self.fork(functools.partial(processes.archive, old_release))
        self.wait((self.folder / "rolled-back").exists, "the first rollback")
        self.wait(self._count_archived, "the first archived events")
        self._workers = [self._start_worker(self._service) for _ in range(2)]
        self.stop(old_worker)
        self._check()

    def rebuild(self) -> None:
        """Corrupt the read model, and repair it with the command line."""
        with self.engine.begin() as connection:
            connection.execute(JOURNALS[READ_MODEL].insert(), {"order_id": -1, "step": 1})
        if self._trap is None:
            self._request_rebuild("--no-wait")
            if not self._request_rebuild():
                self.problems.append("the command returned before the rebuild had finished")
        else:
            self._interrupt_a_load(self._trap)
        self._check()
        self.figures["archived"] = self._count_archived()

    def _interrupt_a_load(self, trap: Trap) -> None:
        def victims() -> list[Child]:
            return [child for child in self._workers if child.has_ended() or child.has_stopped()]

        (self.folder / "armed").touch()
        self._request_rebuild("--no-wait")
        self.wait(victims, f"the failpoint {trap.point}")
        (victim,) = victims()
        self.figures["interrupted_loads"] += 1
        if trap.signal == signal.SIGKILL:
            self._start_worker(self._service)
        else:
            self.wait(self._is_ready, "the other worker to finish the rebuild")
            victim.send(signal.SIGCONT)

    def _start_worker(self, service: Service, roles: str | None = None) -> Child:
        roles = roles or ("relay,consume" if service.topic is None else "consume")
        program = functools.partial(processes.work, service, self.folder, roles, self._trap)
        return self.start_program(program)

    def _request_rebuild(self, *options: str) -> bool:
        """Return whether the command saw the rebuild finish."""
        arguments = "subscribers", "rebuild", READ_MODEL, "--yes", "--json", *options
        output = subprocess.check_output(
            [sys.executable, "-m", "pragmatic_ddd_cli", *arguments],
            cwd=ROOT,
            env=child_environment(**self._service.variables()),
            timeout=self.patience,
        )
        return json.loads(output)["finished"]

    def _check(self) -> None:
        """Judge both journals once each order's next event has passed through its queues."""
        self.wait(self._is_ready, "the read model to handle its past events")
        last_calls = {call._replace(step=call.step + 1) for call in self._latest_calls()}
        try:
            self.wait(lambda: last_calls.issubset(self._journal()), "the live events")
        except TimeoutError as error:
            self.problems.append(str(error))
        expected = _with_predecessors(last_calls)
        journal = [Entry(call, age=0) for call in self._journal()]
        committed = _with_predecessors(self._latest_calls())
        counts = judge(journal, expected=expected, optional=committed, overdue=set())
        counts["missing"] = counts["lost"]
        self.figures.update({name: counts[name] for name in VIOLATIONS}, calls=len(journal))

    def _is_ready(self) -> bool:
        states = Base.metadata.tables["durable_read_model"]
        return bool(self.rows(sa.select(states).filter_by(phase=ReadModelPhase.READY.value)))

    def _latest_calls(self) -> set[Call]:
        orders = self.rows(sa.select(Order.id, Order.step))
        return {Call(name, order.id, order.step) for name in JOURNALS for order in orders}

    def _journal(self) -> list[Call]:
        return [
            Call(name, row.order_id, row.step)
            for name, table in JOURNALS.items()
            for row in self.rows(sa.select(table).order_by(table.c.id))
        ]

    def _count_archived(self) -> int:
        return self.rows(sa.select(sa.func.count()).select_from(self._app.store.archive))[0][0]


def _with_predecessors(calls: set[Call]) -> set[Call]:
    return {call._replace(step=step) for call in calls for step in range(1, call.step + 1)}
