"""The two_brokers part of the run."""

import datetime as dt
import subprocess
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutbox, SqlAlchemyOutboxStore, create_sqlite_engine
from tests.acceptance.faults.figures import Figures
from tests.acceptance.faults.two_brokers import service
from tests.acceptance.faults.two_brokers.service import METADATA, OUTBOX, SERIALIZER, Counter
from tests.acceptance.tally import arrivals, tally
from tests.services.process import freeze
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, disposable_cluster
from tests.support import servers
from tests.support.script import ROOT, child_environment
from tests.support.waiting import holds

_IDS = range(1, 21)
_DEADLINE = dt.timedelta(seconds=180)
_MUST_BE_ZERO = ("lost", "overtaken", "failed", "attempts_used")


def run(*, quick: bool, folder: Path) -> dict[str, Any]:
    """Freeze, kill and restart one of two brokers, under the documented set-up of each channel.

    ``remoting``, ``remoting_native`` (which sends with librocketmq) and ``grpc_pinned`` use a topic
    pinned to both brokers; ``grpc`` uses one topic per broker. The consumers start after the kill,
    so an aggregate that moved to the live broker would overtake its earlier events. The relays are
    restarted during the outage, so that they lose their cached routes.

    Args:
        quick: Whether each phase lasts 5 s, instead of outlasting the clients' route refresh.
        folder: For the cluster, the databases and the logs.

    Returns:
        ``events``, ``lost``, ``overtaken``, ``failed`` and ``attempts_used``, in total and for
        each channel.
    """
    seconds = 5 if quick else 40
    with disposable_cluster(folder) as cluster, ExitStack() as consumers:
        channels = _set_up(cluster, folder)
        broker = cluster.brokers["broker-a"]
        with _running("relay", channels):
            for channel in channels:
                channel.increment_all()
                channel.wait_for("the first events to be sent", channel.is_all_sent)
            freeze(broker.process.pid)
            _write_for(seconds, channels)
            for channel in channels:
                channel.wait_for("sends to the live broker", channel.is_live_part_sent)
            broker.kill()
            _write_for(seconds, channels)
        consumers.enter_context(_running("consumer", channels))
        with _running("relay", channels):
            _write_for(seconds, channels)
            for channel in channels:
                channel.wait_for("the live broker's events", channel.is_live_part_consumed)
                channel.record_outage()
            broker.start()
            for channel in channels:
                channel.wait_for("all events", channel.is_all_consumed)
    results = {channel.name: channel.finish() for channel in channels}
    totals = {
        name: sum(result[name] for result in results.values())
        for name in ("events", *_MUST_BE_ZERO)
    }
    return totals | results


def _set_up(cluster, folder):
    for name in "ab":
        cluster.add_broker(f"broker-{name}")
        cluster.create_topic(f"on-{name}", f"broker-{name}")
    for name in ("remoting", "remoting_native", "grpc_pinned"):
        cluster.create_topic(name, "broker-a", "broker-b", pinned=True)
        cluster.create_group(name)
    cluster.create_group("grpc")
    proxy = cluster.add_proxy()
    hashed_to_b = {
        aggregate_id
        for aggregate_id in map(str, _IDS)
        if jump_consistent_hash(java_hash_code(aggregate_id), 2 * QUEUES_PER_BROKER)
        >= QUEUES_PER_BROKER
    }
    return [
        _Channel("remoting", cluster.name_server.address, folder, hashed_to_b),
        _Channel("remoting_native", cluster.name_server.address, folder, hashed_to_b),
        _Channel("grpc_pinned", proxy, folder, hashed_to_b),
        _Channel("grpc", proxy, folder, {str(counter_id) for counter_id in _IDS if counter_id % 2}),
    ]


def _write_for(seconds, channels):
    for _ in range(seconds):
        for channel in channels:
            channel.increment_all()
        time.sleep(1)


@contextmanager
def _running(role, channels):
    with ExitStack() as stack:
        for channel in channels:
            python = servers.grpc_python() if "grpc" in channel.name else servers.remoting_python()
            process = subprocess.Popen(
                [
                    python,
                    "-m",
                    service.__name__,
                    role,
                    channel.name,
                    channel.address,
                    channel.folder,
                ],
                cwd=ROOT,
                env=child_environment(),
                stdin=subprocess.PIPE,
                stdout=stack.enter_context((channel.folder / f"{role}.log").open("a")),
                stderr=subprocess.STDOUT,
            )
            stack.callback(process.kill)
            stack.callback(process.communicate, timeout=_DEADLINE.total_seconds())
        yield


class _Channel:
    """The database and the results of one channel. ``live`` are the aggregates of broker-b."""

    def __init__(self, name, address, folder, live):
        self.name, self.address, self.folder, self._live = name, address, folder / name, live
        self.folder.mkdir()
        self._figures = Figures(f"two_brokers {name}")
        self._rounds = 0
        self._engine = create_sqlite_engine(self.folder / "shop.db")
        METADATA.create_all(self._engine)
        self._sessions = orm.sessionmaker(self._engine)
        store = SqlAlchemyOutboxStore(self._engine, OUTBOX)
        encoding = EventEncoding(serializer=SERIALIZER)
        SqlAlchemyOutbox(store=store, encoding=encoding).attach(self._sessions)
        with self._sessions.begin() as session:
            session.add_all(Counter(id=counter_id) for counter_id in _IDS)

    def increment_all(self):
        with self._sessions.begin() as session:
            for counter in session.scalars(sa.select(Counter)).all():
                counter.increment()
        self._rounds += 1

    def wait_for(self, what, condition):
        if not holds(condition, _DEADLINE):
            self._figures.complain(f"waited {_DEADLINE} for {what}")

    def is_all_sent(self):
        return not self._unsent()

    def is_live_part_sent(self):
        return self._live.isdisjoint(row.aggregate_id for row in self._unsent())

    def is_live_part_consumed(self):
        live = (arrival for arrival in self._arrivals() if arrival.aggregate_id in self._live)
        return tally(live).received == self._rounds * len(self._live)

    def is_all_consumed(self):
        return tally(self._arrivals()).received == self._rounds * len(_IDS)

    def record_outage(self):
        waiting = [row for row in self._unsent() if row.aggregate_id not in self._live]
        self._figures["consumed_during_outage"] = tally(self._arrivals()).received
        self._figures["attempts_used"] = sum(row.attempts for row in waiting)
        self._figures["waited"] = len(waiting)
        self._figures.expect("waited", (self._rounds - 1) * (len(_IDS) - len(self._live)))

    def finish(self):
        counted, events = tally(self._arrivals()), self._rounds * len(_IDS)
        self._figures.update(
            events=events,
            lost=events - counted.received,
            overtaken=counted.overtaken,
            duplicates=counted.duplicates,
            failed=sum(row.status == "FAILED" for row in self._unsent()),
        )
        for name in _MUST_BE_ZERO:
            self._figures.expect(name, 0)
        self._engine.dispose()
        return dict(self._figures)

    def _unsent(self):
        query = sa.select(OUTBOX.c["aggregate_id", "status", "attempts"])
        with self._engine.connect() as connection:
            return connection.execute(query.where(OUTBOX.c.status != "SENT")).all()

    def _arrivals(self):
        return arrivals(self.folder / "arrivals", kind="event")
