"""The time from ``commit()`` in one process to the start of the handler in another.

An ``Application`` commits one event per transaction at a steady rate and publishes it on the eager
path. Both processes read the machine's monotonic clock.
"""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import IO

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, inbox_table
from tests.benchmarks.broker_process import measure_each, report
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import percentile
from tests.benchmarks.service_database import service_database
from tests.benchmarks.topics import bench_topic, event_manager
from tests.benchmarks.verification import check_delivered
from tests.support.brokers.broker import Lane
from tests.support.costs.databases import BenchError
from tests.support.costs.orders import Order, OrderChanged, map_orders

_MODULE = "tests.benchmarks.latency"
_COMMITS_PER_SECOND = 100
_WARM_UP = 200
_TIMEOUT_SECONDS = 60

# The keyword arguments of _with_database. If empty, a bare event manager calls the handler.
_Subscriber = dict[str, str | bool]


def run(*, quick: bool) -> Findings:
    """Measure each broker, with the outbox on PostgreSQL."""
    return measure_each(_MODULE, quick=quick)


def measure(name: str, *, quick: bool) -> Findings:
    """Commit in this process, and consume in a child process."""
    milliseconds, rate = sample(name, {}, quick=quick)
    findings = Findings()
    findings.figure(f"commit_to_handler_p50_ms.{name}", percentile(milliseconds, 0.5))
    findings.figure(f"commit_to_handler_p99_ms.{name}", percentile(milliseconds, 0.99))
    findings.rate(f"commits_per_second.{name}", rate)
    return findings


def sample(name: str, subscriber: _Subscriber, *, quick: bool) -> tuple[list[float], float]:
    """Return the latencies in milliseconds, and the commits per second."""
    count = _COMMITS_PER_SECOND * (3 if quick else 10)
    ids = [f"order-{number}" for number in range(_WARM_UP + count)]
    with ExitStack() as stack:
        lane = stack.enter_context(bench_topic(name))
        reports = stack.enter_context(_consumer(name, lane, count, subscriber))
        database = stack.enter_context(service_database())
        stack.callback(map_orders(database.orders).dispose)
        with database.engine.begin() as connection:
            rows = [{"id": aggregate_id, "version": 1, "steps": 0} for aggregate_id in ids]
            connection.execute(database.orders.insert(), rows)
        app = Application.service(
            "shop",
            database.engine,
            metadata=sa.MetaData(),
            events=[OrderChanged],
            event_manager=event_manager(name, attrs.evolve(lane, group=None)),
            roles=["write", "relay"],
        )
        _next_report(reports)
        with app:
            _commit_steadily(app, ids[:_WARM_UP])
            _next_report(reports)
            committed_at = _commit_steadily(app, ids[_WARM_UP:])
            handled = _next_report(reports)
        database.check_all_sent()
    check_delivered(
        [(aggregate_id, 1) for aggregate_id, _ in handled],
        [(aggregate_id, 1) for aggregate_id in committed_at],
    )
    milliseconds = [(at - committed_at[aggregate_id]) * 1000 for aggregate_id, at in handled]
    seconds = committed_at[ids[-1]] - committed_at[ids[_WARM_UP]]
    return milliseconds, (count - 1) / seconds


def _commit_steadily(app: Application, ids: list[str]) -> dict[str, float]:
    """Change each order on a fixed schedule, and return when each ``commit()`` was called."""
    committed_at = {}
    started = time.monotonic()
    for number, order_id in enumerate(ids):
        time.sleep(max(0.0, started + number / _COMMITS_PER_SECOND - time.monotonic()))
        with app.unit_of_work() as work:
            work.get(Order, order_id).change_and_tell()
            committed_at[order_id] = time.monotonic()
            work.commit()
    return committed_at


@contextmanager
def _consumer(name: str, lane: Lane, count: int, subscriber: _Subscriber) -> Iterator[IO[str]]:
    """Run ``_consume`` in a child process, and yield its output."""
    arguments = json.dumps([name, attrs.asdict(lane), count, subscriber])
    command = [sys.executable, "-m", _MODULE, "--consume", arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child.stdout
        finally:
            child.kill()  # a gRPC consumer would wait for its long poll


def _next_report(output: IO[str]) -> list[tuple[str, float]]:
    for line in output:
        if line.startswith('{"handled"'):  # client libraries print too
            return json.loads(line)["handled"]
    raise BenchError("the consumer exited before it had handled every event")


def _consume(name: str, lane: Lane, count: int, subscriber: _Subscriber) -> None:
    """Report three times: after the start, after the warm-up, and after the measured events."""
    handled: list[tuple[str, float]] = []
    arrived = threading.Event()
    ends = (_WARM_UP, _WARM_UP + count)

    def handle(event: OrderChanged) -> None:
        handled.append((event.aggregate_id, time.monotonic()))
        if len(handled) in ends:
            arrived.set()

    events = event_manager(name, lane)
    if not subscriber:
        events.register_subscriber("bench", OrderChanged, handle)
    with _with_database(events, lane, handle, **subscriber) if subscriber else events:
        for _ in range(3):
            print(json.dumps({"handled": handled[_WARM_UP:]}), flush=True)
            if not arrived.wait(_TIMEOUT_SECONDS):
                break
            arrived.clear()


def _with_database(
    events: IEventManager,
    lane: Lane,
    handle: Callable[[OrderChanged], None],
    *,
    url: str,
    durable: bool,
) -> Application | IEventManager:
    """Call the handler from a durable subscriber, or from a hand-wired one with an inbox."""
    engine = sa.create_engine(url)
    metadata = sa.MetaData()

    def in_transaction(event: OrderChanged, session: Session) -> None:
        session.connection()  # a durable subscriber's transaction begins on first use
        handle(event)

    if durable:
        consumer = Application.service(
            "ledger",
            engine,
            metadata=metadata,
            events=[OrderChanged],
            event_manager=events,
            roles=["consume"],
        )
        consumer.subscriber("bench", topic=lane.topic)(in_transaction)
    else:
        consumer = events
        inbox = SqlAlchemyInbox(sessionmaker(engine), inbox_table(metadata))
        events.register_subscriber("bench", OrderChanged, once(inbox, "bench", in_transaction))
    metadata.create_all(engine)
    return consumer


if __name__ == "__main__":
    if sys.argv[1] == "--consume":
        broker_name, fields, *others = json.loads(sys.argv[2])
        _consume(broker_name, Lane(**fields), *others)
    else:
        report(measure)
