"""The workload and the timing that all benchmarks of durable subscribers share.

Each variant keeps running on its own topic and tables. A round publishes a backlog that the variant
cannot handle yet, and times from its release until the last handler has committed. Storing the
events is therefore timed; publishing them and joining the consumer group are not.
"""

import functools
import itertools
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager

import attrs
import sqlalchemy as sa
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.ports import IEventManager, OutboxMessage
from pragmatic_ddd_app import Application
from pragmatic_ddd_kafka.messages import outgoing
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, inbox_table
from tests.benchmarks.measurement import Contender
from tests.benchmarks.topics import bench_topic, event_manager, publish, stored_message
from tests.benchmarks.verification import Step, check_delivered
from tests.support import servers
from tests.support.brokers.broker import Lane
from tests.support.costs.databases import BenchError, server_options
from tests.support.costs.orders import OrderChanged

PARTITIONS = 4
BATCH_SIZE = 100
CONCURRENCY = 32
SLOW_SECONDS = 0.1
POOL_SIZE = 50  # does not limit CONCURRENCY
TIMEOUT_SECONDS = 120

_Batches = Sequence[Sequence[OutboxMessage]]  # each has one event of every aggregate
_Hold = Callable[[_Batches], AbstractContextManager[None]]  # publishes, and releases on exit


class _Base(DeclarativeBase):
    pass


class Effect(_Base):
    """The row that a handler inserts for each event."""

    __tablename__ = "effect"
    id: Mapped[int] = mapped_column(primary_key=True)
    subscriber: Mapped[int]
    aggregate_id: Mapped[str] = mapped_column(sa.String(60))
    step: Mapped[int]


@attrs.define(eq=False)
class Effects:
    """The handlers' work and its progress. Thread-safe."""

    engine: sa.Engine
    wait_seconds: float = 0.0
    threads: set[int] = attrs.field(factory=set)
    _expected: int = 0
    _before: int = 0
    _calls: Iterator[int] = attrs.field(factory=lambda: itertools.count(1))
    _done: threading.Event = attrs.field(factory=threading.Event)

    def expect(self, count: int) -> None:
        self._before, self._expected, self._calls = self._count(), count, itertools.count(1)
        self._done.clear()
        self.threads.clear()

    def apply(self, session: Session, aggregate_id: str, step: int, subscriber: int = 0) -> None:
        if self.wait_seconds:
            time.sleep(self.wait_seconds)  # a call to another service
        session.add(Effect(subscriber=subscriber, aggregate_id=aggregate_id, step=step))
        self.threads.add(threading.get_ident())
        if next(self._calls) == self._expected:
            self._done.set()

    def wait_until_committed(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        self._done.wait(TIMEOUT_SECONDS)
        while (count := self._count() - self._before) < self._expected:
            if time.monotonic() > deadline:
                raise BenchError(f"expected {self._expected} committed rows, got {count}")
            time.sleep(0.002)

    def committed(self, subscriber: int = 0) -> list[Step]:
        query = sa.select(Effect.aggregate_id, Effect.step).filter_by(subscriber=subscriber)
        with self.engine.connect() as connection:
            return [tuple(row) for row in connection.execute(query.order_by(Effect.id))]

    def _count(self) -> int:
        with self.engine.connect() as connection:
            return connection.scalar(sa.select(sa.func.count(Effect.id)))


@attrs.frozen(kw_only=True)
class Workload:
    """One round: ``steps`` events of each aggregate, for each subscriber."""

    broker: str = "kafka"
    database: str = "postgresql"
    aggregates: int
    steps: int
    subscribers: int = 1
    wait_seconds: float = 0.0


@attrs.define(eq=False)
class Rounds:
    """Publishes, times and verifies the rounds of one variant."""

    workload: Workload
    lane: Lane
    effects: Effects
    _hold: _Hold
    _steps: Iterator[int] = attrs.field(factory=lambda: itertools.count(1))

    def warmed_up(self, *, threads: int = 1) -> Contender:
        """Send duplicates until this many threads get events, and return the timed variant."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while len(self.effects.threads) < threads:
            if time.monotonic() > deadline:
                raise BenchError(f"expected {threads} threads, got {len(self.effects.threads)}")
            self._round(steps=1, copies=2)
        self._round(steps=1)  # no duplicate is left behind these events
        self.effects.wait_seconds = self.workload.wait_seconds
        return lambda: self._round(steps=self.workload.steps)

    def _round(self, *, steps: int, copies: int = 1) -> float:
        ids = [f"order-{number}" for number in range(self.workload.aggregates)]
        sent = [
            [(aggregate_id, step) for aggregate_id in ids]
            for step in itertools.islice(self._steps, steps)
        ]
        batches = [[stored_message(*position) for position in batch] for batch in sent]
        count = steps * len(ids) * self.workload.subscribers
        self.effects.expect(count)
        with self._hold(batches * copies):
            if self.effects.threads:
                raise BenchError("a handler ran before the backlog was released")
            started = time.perf_counter()
        self.effects.wait_until_committed()
        seconds = time.perf_counter() - started
        for subscriber in range(self.workload.subscribers):
            check_delivered(self.effects.committed(subscriber), itertools.chain(*sent))
        execute(self.effects.engine, "TRUNCATE TABLE effect")
        return count / seconds


def _new_rounds(stack: ExitStack, workload: Workload, *, first_table: str) -> Rounds:
    """Create a schema, a topic and its publisher, which last until the stack is closed.

    ``first_table`` is the table that the consumer writes first.
    """
    engine = stack.enter_context(own_schema(workload.database))
    if workload.broker == "kafka":
        lane = stack.enter_context(_kafka_topic())
        producer = Producer(
            {"bootstrap.servers": servers.kafka_bootstrap(), "transactional.id": lane.topic}
        )
        stack.callback(producer.close)
        producer.init_transactions(TIMEOUT_SECONDS)
        hold = functools.partial(_in_transaction, producer, lane.topic)
    else:
        lane = stack.enter_context(bench_topic(workload.broker))
        publisher = event_manager(workload.broker, attrs.evolve(lane, group=None))
        hold = functools.partial(_behind_lock, stack.enter_context(publisher), engine, first_table)
    return Rounds(workload, lane, Effects(engine), hold)


def variant(stack: ExitStack, workload: Workload, **options: int) -> Contender:
    """Start an ``Application`` with these subscriber options."""
    rounds = _new_rounds(stack, workload, first_table="durable_delivery")
    app, metadata = application(
        rounds.effects.engine,
        roles=["consume"],
        **broker_arguments(workload.broker, rounds.lane),
    )
    for number in range(workload.subscribers):
        subscribe(app, rounds.effects, number, topic=rounds.lane.topic, **options)
    metadata.create_all(app.engine)
    stack.enter_context(app)
    return rounds.warmed_up()


def inbox_variant(stack: ExitStack, workload: Workload, *, threads: int = 1) -> Contender:
    """Start a hand-wired consumer with ``SqlAlchemyInbox``. ``threads`` applies to Kafka."""
    table = inbox_table(sa.MetaData())
    rounds = _new_rounds(stack, workload, first_table=table.name)
    effects = rounds.effects
    table.create(effects.engine)

    def handle(event: OrderChanged, session: Session) -> None:
        effects.apply(session, event.aggregate_id, event.step)

    events = event_manager(workload.broker, rounds.lane)
    if workload.broker == "kafka":
        events = attrs.evolve(events, config=attrs.evolve(events.config, consumer_threads=threads))
    inbox = SqlAlchemyInbox(sessionmaker(effects.engine), table)
    events.register_subscriber("bench", OrderChanged, once(inbox, "bench", handle))
    stack.enter_context(events)
    return rounds.warmed_up(threads=threads)


def application(engine: sa.Engine, **arguments: object) -> tuple[Application, sa.MetaData]:
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata, events=[OrderChanged], **arguments)
    return app, metadata


def broker_arguments(name: str, lane: Lane) -> dict[str, object]:
    """Return the arguments of an ``Application`` that consumes."""
    if name != "kafka":
        return {"event_manager": event_manager(name, lane)}
    return {
        "broker": f"kafka://{servers.kafka_bootstrap()}",
        "topic": lane.topic,
        "group": lane.group,
    }


def subscribe(app: Application, effects: Effects, number: int = 0, **options: object) -> None:
    def handle(event: OrderChanged, session: Session) -> None:
        effects.apply(session, event.aggregate_id, event.step, number)

    def handle_batch(events: list[OrderChanged], session: Session) -> None:
        for event in events:
            handle(event, session)

    handler = handle_batch if "batch_size" in options else handle
    app.subscriber(f"bench-{number}", **options)(handler)


@contextmanager
def own_schema(kind: str) -> Iterator[sa.Engine]:
    """Yield an engine with synchronous commits on a temporary schema with the table ``effect``."""
    name, is_postgresql = f"bench_{secrets.token_hex(5)}", kind == "postgresql"
    url = sa.make_url(servers.postgresql_url() if is_postgresql else servers.mariadb_url())
    admin = sa.create_engine(url, poolclass=sa.NullPool)
    options = {"options": f"{server_options(synchronous=True)} -c search_path={name}"}
    url = url.update_query_dict(options) if is_postgresql else url.set(database=name)
    engine = sa.create_engine(url, pool_size=POOL_SIZE)
    execute(admin, f"CREATE SCHEMA {name}")
    try:
        _Base.metadata.create_all(engine)
        yield engine
    finally:
        engine.dispose()
        execute(admin, f"DROP SCHEMA {name}" + " CASCADE" * is_postgresql)


def execute(engine: sa.Engine, *statements: str) -> None:
    with engine.connect() as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT")
        for statement in statements:
            connection.exec_driver_sql(statement)


@contextmanager
def _in_transaction(producer: Producer, topic: str, batches: _Batches) -> Iterator[None]:
    """Keep consumers from even prefetching. All partitions get the same number of events."""
    producer.begin_transaction()
    for batch in batches:
        for number, message in enumerate(batch):
            record = outgoing(message, topic=topic)
            producer.produce(
                topic, record.value, record.key, number % PARTITIONS, headers=record.headers
            )
    producer.flush(TIMEOUT_SECONDS)
    yield
    producer.commit_transaction(TIMEOUT_SECONDS)


@contextmanager
def _behind_lock(
    publisher: IEventManager, engine: sa.Engine, table: str, batches: _Batches
) -> Iterator[None]:
    """Lock the PostgreSQL table that the consumer writes first. Its client can prefetch."""
    with engine.begin() as connection:
        connection.exec_driver_sql(f"LOCK TABLE {table}")
        for batch in batches:
            publish(publisher, batch)
        yield


@contextmanager
def _kafka_topic() -> Iterator[Lane]:
    name = f"bench-{secrets.token_hex(6)}"
    admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
    topics = [NewTopic(name, PARTITIONS, 1), NewTopic(f"{name}-dead-letter", 1, 1)]
    for future in admin.create_topics(topics).values():
        future.result(TIMEOUT_SECONDS)
    try:
        yield Lane(topic=name, group=name, folder="")
    finally:
        for future in admin.delete_topics([topic.topic for topic in topics]).values():
            future.result(TIMEOUT_SECONDS)
