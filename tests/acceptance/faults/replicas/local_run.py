"""A run without a broker: one process with all roles, or a writer and a separate worker."""

import functools
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.trace import Trace
from tests.acceptance.faults.replicas.local_service import (
    BULK_TRACE,
    CUT_OFF_DONE,
    CUT_OFF_REQUESTED,
    EXPECTED,
    EXPECTED_IN_BULKS,
    ORDERS,
    STOP_DONE,
    STOP_REQUESTED,
    LocalService,
)
from tests.acceptance.faults.replicas.run import Run
from tests.acceptance.faults.replicas.service import Base, Order
from tests.acceptance.faults.replicas.verdict import with_bulks

_EVENTS = 480  # including jobs and timers, but not bulks


class LocalRun(Run):
    def __init__(self, service: LocalService, *, has_worker: bool) -> None:
        super().__init__(service.database_url, service.folder, events=_EVENTS, orders=len(ORDERS))
        self._service = service
        self._has_worker = has_worker

    def prepare(self) -> None:
        """Create the tables and the orders."""
        Base.metadata.create_all(self.engine)
        with orm.Session(self.engine) as session, session.begin():
            session.add_all(Order(id=order_id) for order_id in ORDERS)

    def cut_off_after_a_commit(self) -> None:
        """Make the writer disconnect the replica before it publishes its next commit's events."""
        (self.folder / CUT_OFF_REQUESTED).touch()
        self.wait((self.folder / CUT_OFF_DONE).exists, "the writer to cut the replica off")

    def _start_processes(self) -> None:
        if self._has_worker:
            self._workers.append(self.start_program(self._service.work))
        roles = "write" if self._has_worker else "write,relay,consume"
        write = functools.partial(self._service.write, roles, self._confirmed_file)
        # It ends with the workers, because it may be the only one.
        self._workers.append(self.fork(write))

    def _stop_writing(self) -> None:
        (self.folder / STOP_REQUESTED).touch()
        self.wait((self.folder / STOP_DONE).exists, "the writer's last commit")

    def finish(self) -> dict[str, Any]:
        figures = super().finish()
        is_stored_at_commit = sa.text("sent_at = created_at")
        if not self._count(sa.table("outbox_message"), is_stored_at_commit):
            self.problems.append("no job was stored by its own transaction")
        return figures

    def _judge(self) -> dict[str, float]:
        trace = Trace(self.folder / BULK_TRACE)
        return with_bulks(
            super()._judge(),
            ended=[note.call for note in trace.read("end")],
            confirmed={note.call for note in trace.read("confirmed")},
            stored={Call("newsletters", *row) for row in self.rows(sa.select(EXPECTED_IN_BULKS))},
        )

    def _stored(self) -> set[str]:
        return {label for (label,) in self.rows(sa.select(EXPECTED.c.label))}
