"""What the scenarios share: the shop on a cluster, waiting, and the audit."""

import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import attrs
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from tests.acceptance.cdc.cluster import Cluster, cluster
from tests.acceptance.cdc.processes import HOT_ORDERS, Processes, RunError, consume, relay
from tests.acceptance.cdc.shop import JOURNAL, OWN_JOURNAL, Base, Notify, Order, OrderChanged, Shop
from tests.acceptance.cdc.topic import PARTITIONS, Topic
from tests.acceptance.cdc.verdict import Figures, Step, compare, count_wrong
from tests.support.script import ROOT, child_environment
from tests.support.waiting import wait_for

_TIMEOUT_SECONDS = 240
_POLL_SECONDS = 0.25
_DELAY_SAMPLE_SIZE = 50
_APP = "tests.acceptance.cdc.shop:from_environment"
_WAITING = "FROM outbox_message WHERE (status <> 'SENT' OR sent_at > '9000-01-01')"


@attrs.define(kw_only=True, eq=False)
class Run:
    """One scenario's servers and processes.

    The orders table records what was committed, because the outbox is purged during the run.
    """

    cluster: Cluster
    shop: Shop
    app: Application[sa.Engine]
    processes: Processes
    topic: Topic
    _confirmed_early: set[Step] = attrs.field(factory=set, init=False)
    _started: float = attrs.field(factory=time.monotonic, init=False)

    def events(self) -> int:
        """Return the number of committed events."""
        return int(self._rows("SELECT sum(steps) FROM orders")[0][0])

    def waiting(self) -> int:
        """Return the number of rows that are unsent or unconfirmed."""
        return self._rows(f"SELECT count(*) {_WAITING}")[0][0]

    def handled(self, kind: type[DomainEvent]) -> list[Step]:
        """Return the events or jobs that the shop's own subscriber has handled, in order."""
        return self._own_rows("order_id, step", kind)

    def wait_for(self, what: str, condition: Callable[[], object]) -> None:
        """Audit the confirmations until the condition holds, or raise ``TimeoutError``."""
        self.log(f"waiting for {what}")
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {_TIMEOUT_SECONDS} s for {what}")
            self.processes.check()
            self._audit()
            time.sleep(_POLL_SECONDS)

    def wait_for_events(self, count: int) -> None:
        """Wait until the writers have committed ``count`` more events."""
        total = self.events() + count
        self.wait_for(f"{count} more events", lambda: self.events() >= total)

    def wait_for_backlog(self) -> None:
        """Wait until every event that is committed by now has been sent or confirmed."""
        backlog = self._waiting_steps()
        self.wait_for(f"a backlog of {len(backlog)}", lambda: not backlog & self._waiting_steps())

    def kill_task_holder(self) -> None:
        """Kill the worker that runs the task, and wait until the other has caught up."""
        victim = self.cluster.task_holder()
        (survivor,) = (worker for worker in self.cluster.workers if worker is not victim)
        size = self.topic.size()
        # Kill it just after a send, when its offset is unlikely to be committed.
        wait_for(lambda: self.topic.size() > size, _TIMEOUT_SECONDS, "the next record")
        victim.kill()
        self.wait_for("the takeover", lambda: self.cluster.task_holder() is survivor)
        self.wait_for_backlog()

    def command(self, *arguments: str, mode: str) -> None:
        """Run ``pragmatic-ddd`` with the settings of that mode; it must succeed."""
        self.log(f"pragmatic-ddd {' '.join(arguments)}")
        done = subprocess.run(
            [Path(sys.executable).with_name("pragmatic-ddd"), *arguments, "--app", _APP],
            cwd=ROOT,
            env=child_environment(**self.shop.in_mode(mode).variables()),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=_TIMEOUT_SECONDS,
            check=False,
        )
        self.log(done.stdout)
        if done.returncode:
            raise RunError(f"{' '.join(arguments)} exited with {done.returncode}: {done.stdout}")

    def finish(self, mode: str) -> Figures:
        """Wait for delivery and the purge, and return the figures. The writers must be stopped."""
        with contextlib.suppress(TimeoutError):  # the figures show what is missing
            self.wait_for("the last confirmation", lambda: not self.waiting())
            self.processes.start("relay", relay, self.shop.in_mode(mode))  # purges at its start
            self.wait_for("the purge", lambda: not self._outbox_rows())
            self.wait_for("the consumer", self.topic.is_consumed)
            self.wait_for("the own subscriber", self._has_handled_all)
        journal = self._rows(f"SELECT order_id, step FROM {JOURNAL.name} ORDER BY id")
        self._audit()
        return compare(self._committed(), self.topic.steps(), journal) | {
            "confirmed_early": len(self._confirmed_early),
            "unconfirmed": self.waiting(),
            "unpurged": self._outbox_rows(),
            "own_wrong": sum(
                count_wrong(self._committed(), self.handled(kind))
                for kind in (OrderChanged, Notify)
            ),
            "leaked_jobs": self.topic.leaked_jobs,
            "own_event_delay_ms": self._delay_ms(OrderChanged),
            "job_delay_ms": self._delay_ms(Notify),
        }

    def log(self, text: str) -> None:
        with (self.processes.folder / "scenario.log").open("a") as file:
            print(f"{time.monotonic() - self._started:6.1f} {text}", file=file)

    def _has_handled_all(self) -> bool:
        return min(len(self.handled(kind)) for kind in (OrderChanged, Notify)) >= self.events()

    def _delay_ms(self, kind: type[DomainEvent]) -> int:
        """Return the median for the last ones, which are least affected by the faults."""
        delays = [delay for (delay,) in self._own_rows("delay", kind)[-_DELAY_SAMPLE_SIZE:]]
        return round(1000 * statistics.median(delays or [0]))

    def _own_rows(self, columns: str, kind: type[DomainEvent]) -> list[tuple]:
        source = f"{OWN_JOURNAL.name} WHERE event_type = '{kind.event_type}'"
        return self._rows(f"SELECT {columns} FROM {source} ORDER BY id")

    def _audit(self) -> None:
        """Record events that count as delivered but are not on the topic. The reads are ordered."""
        delivered = self._committed()
        delivered -= self._waiting_steps()
        self._confirmed_early |= delivered - set(self.topic.steps())

    def _committed(self) -> set[Step]:
        orders = self._rows("SELECT id, steps FROM orders")
        return {(order, step) for order, steps in orders for step in range(1, steps + 1)}

    def _waiting_steps(self) -> set[Step]:
        rows = self._rows(f"SELECT payload {_WAITING} AND event_type = '{OrderChanged.event_type}'")
        events = (json.loads(payload) for (payload,) in rows)
        return {(event["aggregate_id"], event["step"]) for event in events}

    def _outbox_rows(self) -> int:
        return self._rows("SELECT count(*) FROM outbox_message")[0][0]

    def _rows(self, query: str) -> list[tuple]:
        with self.app.engine.connect() as connection:
            return [tuple(row) for row in connection.exec_driver_sql(query)]


@contextlib.contextmanager
def running(database: str, folder: Path, *, workers: int) -> Iterator[Run]:
    """Start the servers and the consumer, and create the tables and topics, but no connector."""
    with contextlib.ExitStack() as stack:
        servers = stack.enter_context(cluster(database, folder, workers=workers))
        shop = servers.shop.with_settings({"outbox.retention": "1ms"})
        shop = attrs.evolve(shop, has_subscribers=True)
        app = shop.application()
        stack.callback(app.engine.dispose)
        stack.callback(app.store.close)
        Base.metadata.create_all(app.engine)
        with app.session() as session:
            session.add_all(Order(id=order_id, steps=0) for order_id in HOT_ORDERS)
            session.commit()
        app.create_topics(queues=PARTITIONS, replication=1)
        topic = stack.enter_context(contextlib.closing(Topic(shop.name, shop.group)))
        processes = Processes(folder)
        stack.callback(processes.kill_all)
        processes.start("consumer", consume, shop)
        yield Run(cluster=servers, shop=shop, app=app, processes=processes, topic=topic)
