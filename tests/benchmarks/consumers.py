"""Consumer throughput on each broker, compared with a handwritten loop.

    consumer_vs_handwritten                 with the inbox; both pass a ``Session`` to the handler
    consumer_vs_handwritten_psycopg         the same ÷ a loop that does not use SQLAlchemy
    consumer_vs_handwritten_without_inbox   the handler does not use a database

Both consumers keep running, each on its own topic. A round blocks the handler, publishes a backlog,
and times from unblocking the handler until its last call has returned.
"""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox
from tests.benchmarks.broker_process import measure_each, report
from tests.benchmarks.findings import Findings
from tests.benchmarks.handwritten_consumers import consuming_by_hand
from tests.benchmarks.measurement import Contender, in_turn
from tests.benchmarks.topics import bench_topic, event_manager, publish, stored_message
from tests.benchmarks.verification import Step, check_delivered
from tests.support import servers
from tests.support.costs.databases import BenchError, server_options
from tests.support.costs.orders import OrderChanged
from tests.support.inboxes import InboxDatabase, inbox_database

_AGGREGATES = 200
_TIMEOUT_SECONDS = 120
_SUBSCRIBER = "bench"
# Events per aggregate in a round, with and without the inbox, and the number of rounds.
_SIZES = {
    "kafka": (2, 10, 11),
    "redis": (2, 4, 11),
    "rabbitmq": (2, 5, 5),
    "rocketmq": (2, 5, 5),
    "rocketmq_grpc": (2, 2, 5),
}


@attrs.define(eq=False)
class Consumer:
    """A running consumer whose handler is replaced for each round."""

    publisher: IEventManager
    _handler: Callable[..., object] | None = None
    _left: Iterator[int] = attrs.field(factory=itertools.count)
    _step: int = 0
    _ended_at: float = 0.0
    _unblocked: threading.Event = attrs.field(factory=threading.Event)
    _done: threading.Event = attrs.field(factory=threading.Event)

    def receive(self, *arguments: object) -> None:
        if not self._unblocked.is_set():
            self._unblocked.wait(_TIMEOUT_SECONDS)
        self._handler(*arguments)
        if next(self._left) == 0:
            self._ended_at = time.perf_counter()
            self._done.set()

    def drain(
        self, handler: Callable[..., object], steps: int, *, copies: int = 1
    ) -> tuple[float, list[Step]]:
        """Publish and handle a backlog. Return the events per second and the distinct events."""
        count = steps * copies * _AGGREGATES
        self._unblocked.clear()
        self._done.clear()
        self._handler, self._left = handler, itertools.count(count - 1, -1)
        sent: list[Step] = []
        for _ in range(steps):
            self._step += 1
            wave = [(f"order-{number}", self._step) for number in range(_AGGREGATES)]
            messages = [stored_message(*position) for position in wave]
            for _ in range(copies):
                publish(self.publisher, messages)
            sent += wave
        started = time.perf_counter()
        self._unblocked.set()
        if not self._done.wait(_TIMEOUT_SECONDS):
            raise BenchError(f"{next(self._left) + 1} of {count} events were not handled")
        return count / (self._ended_at - started), sent


def run(*, quick: bool) -> Findings:
    """Measure each broker, with the inbox on PostgreSQL."""
    return measure_each("tests.benchmarks.consumers", quick=quick)


def measure(name: str, *, quick: bool) -> Findings:
    """Measure one broker in this process."""
    with contenders(name) as variants:
        measured = in_turn(variants, rounds=2 if quick else _SIZES[name][2])
    findings = Findings()
    for key, (contender, baseline) in {
        "consumer_vs_handwritten": ("inbox", "handwritten"),
        "consumer_vs_handwritten_psycopg": ("inbox", "handwritten_psycopg"),
        "consumer_vs_handwritten_without_inbox": ("no_inbox", "handwritten_no_inbox"),
    }.items():
        findings.ratio(f"{key}.{name}", measured.ratio(contender, baseline))
    findings.medians(f"consumed_per_second.{name}", measured)
    return findings


@contextmanager
def contenders(name: str) -> Iterator[dict[str, Contender]]:
    """Start both consumers, and yield the variants after a warm-up."""
    with_inbox, without_inbox, _ = _SIZES[name]
    options = {"options": server_options(synchronous=False)}
    engine = sa.create_engine(servers.postgresql_url(), connect_args=options, pool_size=10)
    with ExitStack() as stack:
        database = stack.enter_context(inbox_database(engine))
        lane, other_lane = (stack.enter_context(bench_topic(name)) for _ in range(2))
        events = event_manager(name, lane)
        ours = Consumer(events)
        events.register_subscriber(_SUBSCRIBER, OrderChanged, ours.receive)
        stack.enter_context(events)
        publisher = event_manager(name, attrs.evolve(lane, topic=other_lane.topic, group=None))
        by_hand = Consumer(stack.enter_context(publisher))
        stack.enter_context(consuming_by_hand(name, other_lane, by_hand.receive))
        handlers = Handlers(database)
        stack.callback(handlers.close)

        def in_database(consumer: Consumer, handler: Callable[..., object]) -> Contender:
            def drain(steps: int = with_inbox, copies: int = 1) -> float:
                rate, sent = consumer.drain(handler, steps, copies=copies)
                check_delivered(handlers.take_committed(), sent)
                return rate

            drain(1, copies=2)  # also shows that this variant drops duplicates
            return drain

        def in_memory(consumer: Consumer, handler: Callable[..., object]) -> Contender:
            def drain() -> float:
                handlers.seen.clear()
                rate, sent = consumer.drain(handler, without_inbox)
                check_delivered(handlers.seen, sent)
                return rate

            return drain

        inbox = SqlAlchemyInbox(handlers.sessions, database.messages)
        yield {
            "inbox": in_database(ours, once(inbox, _SUBSCRIBER, handlers.in_inbox)),
            "handwritten": in_database(by_hand, handlers.by_hand),
            "handwritten_psycopg": in_database(by_hand, handlers.by_hand_on_psycopg),
            "no_inbox": in_memory(ours, handlers.note),
            "handwritten_no_inbox": in_memory(by_hand, handlers.note_by_hand),
        }


class Handlers:
    """The same work for each variant: insert one row, or append to a list."""

    def __init__(self, database: InboxDatabase) -> None:
        self.database = database
        self.sessions = sessionmaker(database.engine)
        self.seen: list[Step] = []
        self._insert = sa.insert(database.effects)
        self._insert_sql = f"INSERT INTO {database.effects.name} (effect) VALUES (%s)"
        self._mark_sql = (
            f"INSERT INTO {database.messages.name} (subscriber, message_id, handled_at) "
            "VALUES (%s, %s, clock_timestamp()) ON CONFLICT DO NOTHING"
        )
        self._connections: dict[int, Any] = {}  # by thread

    def in_inbox(self, event: OrderChanged, session: Session) -> None:
        session.execute(self._insert, {"effect": f"{event.aggregate_id} {event.step}"})

    def by_hand(self, message_id: str, body: dict[str, Any]) -> None:
        with self.sessions.begin() as session:
            key = (_SUBSCRIBER, message_id)
            if session.connection().exec_driver_sql(self._mark_sql, key).rowcount:
                session.execute(self._insert, {"effect": f"{body['aggregate_id']} {body['step']}"})

    def by_hand_on_psycopg(self, message_id: str, body: dict[str, Any]) -> None:
        thread = threading.get_ident()
        if thread not in self._connections:
            self._connections[thread] = self.database.engine.raw_connection()
        connection = self._connections[thread].driver_connection
        if connection.execute(self._mark_sql, (_SUBSCRIBER, message_id)).rowcount:
            connection.execute(self._insert_sql, (f"{body['aggregate_id']} {body['step']}",))
        connection.commit()

    def note(self, event: OrderChanged) -> None:
        self.seen.append((event.aggregate_id, event.step))

    def note_by_hand(self, _: str, body: dict[str, Any]) -> None:
        self.seen.append((body["aggregate_id"], body["step"]))

    def take_committed(self) -> list[Step]:
        """Return the committed rows in insertion order, and empty the tables."""
        self.close()
        effects = [effect.split() for effect in self.database.committed_effects()]
        with self.database.engine.begin() as connection:
            tables = f"{self.database.effects.name}, {self.database.messages.name}"
            connection.exec_driver_sql(f"TRUNCATE {tables}")
        return [(aggregate_id, int(step)) for aggregate_id, step in effects]

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()


if __name__ == "__main__":
    report(measure)
