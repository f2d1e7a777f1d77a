"""How long the events of a burst of small commits wait in the outbox."""

import functools
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    EventEncoding,
    OutboxRelay,
)
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutbox, SqlAlchemyOutboxStore
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn
from tests.benchmarks.remote import shop
from tests.benchmarks.remote.distance import distant_database, distant_rocketmq
from tests.benchmarks.topics import SERIALIZER, bench_topic
from tests.support.brokers.topics import only
from tests.support.waiting import wait_for

_THREADS = 5
_COMMITS = 100
_EVENTS_PER_COMMIT = 10
_LOW_QUEUE_SIZE = 50
_TIMEOUT_SECONDS = 120

_Commit = Callable[[Sequence[str]], None]  # places the orders with these ids
_Program = Callable[[sa.Engine], AbstractContextManager[_Commit]]


def run(delay_seconds: float, *, rounds: int) -> Findings:
    """Measure the longest wait in a service, and in a program that is wired by hand."""
    findings = Findings()
    with bench_topic("rocketmq") as lane, distant_rocketmq(delay_seconds) as name_server:
        broker = {"name_server": name_server, "topic": lane.topic}
        low_queue = EagerPoolConfig(queue_size=_LOW_QUEUE_SIZE)
        programs: dict[str, _Program] = {
            "service": _service_without_broker,
            "service_rocketmq": functools.partial(_service_with_rocketmq, **broker),
            "by_hand": functools.partial(_by_hand, pool=EagerPoolConfig(), **broker),
            "by_hand_queue_50": functools.partial(_by_hand, pool=low_queue, **broker),
        }
        contenders = {
            name: functools.partial(_longest_wait, program, delay_seconds)
            for name, program in programs.items()
        }
        findings.medians("remote.burst_wait_seconds", in_turn(contenders, rounds=rounds))
    return findings


def _longest_wait(program: _Program, delay_seconds: float) -> float:
    commits = [[f"order-{n}-{m}" for m in range(_EVENTS_PER_COMMIT)] for n in range(_COMMITS)]
    with shop.new_database() as direct, distant_database(direct.url, delay_seconds) as url:
        outbox = shop.Base.metadata.tables["outbox_message"]

        def read_sent(column: sa.ColumnElement[object]) -> object:
            with direct.connect() as connection:
                return connection.scalar(sa.select(column).where(outbox.c.status == "SENT"))

        def is_sent() -> bool:
            time.sleep(0.2)  # leave the interpreter to the senders
            return read_sent(sa.func.count()) == _COMMITS * _EVENTS_PER_COMMIT

        engine = sa.create_engine(url)
        with program(engine) as commit, ThreadPoolExecutor(_THREADS) as requests:
            list(requests.map(commit, commits))
            wait_for(is_sent, _TIMEOUT_SECONDS, "the burst to be sent")
        engine.dispose()
        return read_sent(sa.func.max(outbox.c.sent_at - outbox.c.created_at)).total_seconds()


@contextmanager
def _service_without_broker(engine: sa.Engine) -> Iterator[_Commit]:
    app = shop.service(engine)
    app.subscriber("ledger", batch_size=100)(shop.book_batch)
    with app:
        yield functools.partial(app.execute, shop.place_orders)


@contextmanager
def _service_with_rocketmq(engine: sa.Engine, name_server: str, topic: str) -> Iterator[_Commit]:
    with shop.service(engine, broker=f"rocketmq://{name_server}", topic=topic) as app:
        yield functools.partial(app.execute, shop.place_orders)


@contextmanager
def _by_hand(
    engine: sa.Engine, pool: EagerPoolConfig, name_server: str, topic: str
) -> Iterator[_Commit]:
    def commit(order_ids: Sequence[str]) -> None:
        with orm.Session(engine) as session, session.begin():
            shop.place_orders(order_ids, session)

    outbox = shop.Base.metadata.tables["outbox_message"]
    store = SqlAlchemyOutboxStore(engine, outbox, separate_pool=True)
    events = RocketMqEventManager(RocketMqConfig(name_server=name_server), SERIALIZER, only(topic))
    relay = OutboxRelay(store=store, publisher=events)
    eager = EagerOutboxPublisher(
        store=store, publisher=events, pool=pool, health=relay.health, wake_relay=relay.wake
    )
    encoding = EventEncoding(serializer=SERIALIZER)
    SqlAlchemyOutbox(store=store, encoding=encoding, eager=eager).attach(engine)
    with closing(store), events, relay, eager:
        yield commit
