"""One run: it commits events, starts workers and reads their journal.

In every run, the call ``FAILING`` is dead-lettered. All other queues must drain before its replay.
"""

import contextlib
import time
from collections.abc import Collection, Iterator
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, SubscriberOperations
from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.supervisor import Supervisor
from tests.acceptance.faults.durable.verdict import Call, Entry, judge
from tests.acceptance.faults.durable.worker import ADDED, FAILING, Worker

ORDERS = 4
_DOWNSTREAM = {"single": ("dependent", "follow_up")}


class Run(Supervisor):
    """The state of a run.

    Attributes:
        subscribers: Those that must receive the events that are committed from now on.
        dead_letters: The calls that must be dead-lettered. No other may be.
        sender: With a broker, the process that relays the events that the handlers raise.
    """

    def __init__(self, worker: Worker, patience: float) -> None:
        super().__init__(sa.create_engine(worker.database_url), worker.folder, patience)
        self.worker = worker
        self.subscribers = {"single", "batch", "dependent", "delayed", "follow_up"}
        self.dead_letters = {FAILING}
        self.sender: Child | None = None
        self._expected: set[Call] = set()
        self._overdue: set[Call] = set()
        self._step = 0
        self._app = worker.new_application(self.engine, events=shop.EVENTS, roles=[])
        self._writer = self._app if worker.broker is None else worker.new_storefront(roles=[])
        for app, aggregate in ((self._app, shop.Invoice), (self._writer, shop.Order)):
            shop.Base.metadata.create_all(app.engine)
            with app.session() as session, session.begin():
                session.add_all(aggregate(id=number) for number in range(ORDERS))

    def start_relays(self) -> None:
        """Start the senders of both services of a run with a broker."""
        self.start_program(self.worker.run_storefront)
        self.sender = self.start(roles="relay")

    def start(self, **changes: Any) -> Child:  # noqa: ANN401  # fields of Worker
        """Start a worker, and wait until it is running or has ended."""
        return self.start_program(attrs.evolve(self.worker, **changes).run)

    def close(self) -> None:
        super().close()
        self._app.store.close()
        self._writer.store.close()

    def write(self, steps: int = 2) -> None:
        """Commit this many further events of each order, in one transaction."""
        types = {ADDED.get(name, shop.Changed) for name in self.subscribers}
        new = range(self._step + 1, self._step + steps + 1)
        with self._writer.session() as session, session.begin():
            for order in session.scalars(sa.select(shop.Order)).all():
                for step in new:
                    for create in types:
                        order.collect_event(
                            create(
                                aggregate_id=str(order.id), step=step, raised_at=time.monotonic()
                            )
                        )
                    self._expected |= {Call(name, order.id, step) for name in self.subscribers}
        self._step += steps

    @contextlib.contextmanager
    def holding(self, point: str, steps: int = 2) -> Iterator[None]:
        """Commit events, and keep the threads that reach a failpoint there while the block runs."""
        (self.folder / f"held-{point}").unlink(missing_ok=True)
        (self.folder / f"hold-{point}").touch()
        self.write(steps)
        self.wait((self.folder / f"held-{point}").exists, f"the failpoint {point}")
        yield
        (self.folder / f"hold-{point}").unlink()

    def drain(self, *, waiting: Collection[Call] = (), absent: Collection[str] = ()) -> None:
        """Wait for all calls that nothing may block, and note the missing ones as overdue.

        Args:
            waiting: Calls that may wait with their successors, as the dead letters do.
            absent: Subscribers that no process runs.
        """
        exempt = {
            Call(name, call.order, step)
            for call in (*self.dead_letters, *waiting)
            for name in (call.subscriber, *_DOWNSTREAM.get(call.subscriber, ()))
            for step in range(call.step, self._step + 1)
        }
        due = {call for call in self._expected - exempt if call.subscriber not in absent}
        with contextlib.suppress(TimeoutError):
            self.wait(lambda: not self._missing(due - self._overdue), "the handlers")
        if missing := self._missing(due):
            print("overdue:", sorted(missing))
            self._overdue |= missing

    def deliveries(self, *where: sa.ColumnElement[bool]) -> list[sa.Row[Any]]:
        return self.rows(sa.select(shop.TABLES.deliveries).where(*where))

    def failed(self) -> list[sa.Row[Any]]:
        return self.deliveries(shop.TABLES.deliveries.c.status == "FAILED")

    def operations(self, subscriber: str) -> DeliveryOperations:
        return SubscriberOperations(self._app.store).named(subscriber)

    def finish(self) -> dict[str, Any]:
        """Replay the dead letters once everything else is done, and return the figures."""
        self.write(1)
        self.drain()
        self.wait(lambda: len(self.failed()) >= len(self.dead_letters), "the dead letters")
        failed = self.failed()
        found = sorted((delivery.subscriber, int(delivery.aggregate_id)) for delivery in failed)
        if found != sorted(call[:2] for call in self.dead_letters):
            self.problems.append(f"expected the dead letters {self.dead_letters}, got {found}")
        (self.folder / "repaired").touch()
        for delivery in failed:
            self.operations(delivery.subscriber).replay([delivery.message_id])
        try:
            self.wait(self._is_complete, "all calls and empty queues")
        except TimeoutError as error:
            self.problems.append(str(error))
        self._check_journal_mode()
        journal = self._journal()
        optional = {call._replace(subscriber="retired") for call in self._expected}
        counts = judge(journal, expected=self._expected, optional=optional, overdue=self._overdue)
        return {"calls": len(journal), **counts, "problems": self.problems}

    def _check_journal_mode(self) -> None:
        """One prepared engine would switch the file to WAL, and hide how a service locks it."""
        if self.engine.name != "sqlite":
            return
        expected = "wal" if self.worker.prepares_sqlite else "delete"
        with self.engine.connect() as connection:
            mode = connection.exec_driver_sql("PRAGMA journal_mode").scalar_one()
        if mode != expected:
            self.problems.append(f"expected SQLite's journal mode {expected}, got {mode}")

    def _is_complete(self) -> bool:
        unfinished = shop.TABLES.deliveries.c.seq.is_not(None)
        return not self._missing(self._expected) and not self.deliveries(unfinished)

    def _missing(self, calls: set[Call]) -> set[Call]:
        return calls - {entry.call for entry in self._journal()}

    def _journal(self) -> list[Entry]:
        rows = self.rows(sa.select(shop.JOURNAL).order_by(shop.JOURNAL.c.id))
        return [Entry(Call(row.subscriber, row.order_id, row.step), row.age) for row in rows]
