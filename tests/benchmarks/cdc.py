"""Compares the ways to scale out, from PostgreSQL to Kafka: a thread, relays, shards and CDC.

    python -m tests.benchmarks.cdc [--quick]      leaves the other servers running

Each deployment has its own databases on one private server, and runs only while it is measured.
"""

import datetime as dt
import functools
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager

import attrs
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from tests.acceptance.cdc.cluster import Cluster, cluster
from tests.acceptance.cdc.processes import Processes, relay
from tests.acceptance.cdc.shop import Base, Order, OrderChanged, Shop
from tests.acceptance.cdc.topic import PARTITIONS, Topic
from tests.benchmarks.database_work import Work, WorkMeter
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn, percentile
from tests.support.costs.databases import BenchError
from tests.support.script import ROOT

_FOLDER = ROOT / "build" / "bench-cdc"
_COMMITS_PER_SECOND = 100
_WARM_UP = 200
_AGGREGATES = 1000
_TIMEOUT_SECONDS = 180
_WAITING = "SELECT 1 /* benchmark */ FROM outbox_message WHERE status <> 'SENT' OR sent_at > now()"
# One transaction per row, as an application commits them: the connector decodes each separately.
_FILL = """
DO $$ DECLARE copy outbox_message; BEGIN /* benchmark */
    DELETE FROM outbox_message RETURNING * INTO STRICT copy;
    FOR n IN 1..{count} LOOP
        copy.id := nextval(pg_get_serial_sequence('outbox_message', 'id'));
        copy.message_id := left(copy.message_id, 24) || lpad(to_hex(n), 12, '0');
        copy.aggregate_id := 'order-' || mod(n, {aggregates});
        copy.aggregate_version := n;
        INSERT INTO outbox_message OVERRIDING SYSTEM VALUE SELECT copy.*;
        COMMIT;
    END LOOP;
END $$
"""


@attrs.frozen
class _Layout:
    """A way to deploy. ``relays`` is the number of processes with that role for each database."""

    title: str
    databases: int = 1
    relays: int = 1
    mode: str = "relay"
    in_writer: bool = False


_LAYOUTS = {
    "thread": _Layout("Thread", in_writer=True),
    "relays": _Layout("Two relays", relays=2),
    "shards": _Layout("Two shards", databases=2),
    "cdc": _Layout("CDC", mode="cdc"),
}
_ROWS = {
    "events_per_second": ("Backlog: events per second", ",.0f"),
    "hot_events_per_second": ("Backlog of one aggregate: events per second", ",.0f"),
    "backlog_statements": ("Backlog: statements per 1,000 events", ",.0f"),
    "backlog_cpu_us": ("Backlog: database CPU per event, µs", ",.0f"),
    "p50_ms": ("Steady load: median latency, ms", ",.0f"),
    "p99_ms": ("Steady load: 99th percentile, ms", ",.0f"),
    "statements": ("Steady load: statements per event", ".1f"),
    "row_writes": ("Steady load: row writes per event", ".1f"),
    "wal_bytes": ("Steady load: WAL bytes per event", ",.0f"),
}


def run(*, quick: bool) -> Findings:
    """Measure every layout, and print the table for docs/reference/benchmarks.md."""
    findings = Findings()
    with ExitStack() as stack:
        servers = stack.enter_context(cluster("postgresql", _FOLDER, workers=1, optimize=True))
        engine = sa.create_engine(servers.shop.database, isolation_level="AUTOCOMMIT")
        stack.callback(engine.dispose)
        meter = WorkMeter(servers.database, engine)
        meter.install()
        deployments = {
            name: stack.enter_context(_deployed(name, servers, meter)) for name in _LAYOUTS
        }
        _measure_backlogs(deployments, findings, quick=quick)
        _measure_read_back(deployments["cdc"], findings, quick=quick)
        # The connector sees only flushed WAL, so an unsynced commit would wait for the WAL writer.
        meter.execute("ALTER SYSTEM SET synchronous_commit = on", "SELECT pg_reload_conf()")
        for name, deployment in deployments.items():
            count = _COMMITS_PER_SECOND * (3 if quick else 15)
            for key, value in deployment.steady_load(count).items():
                findings.figure(f"scaling.{key}.{name}", value)
    print(_table(findings))
    return findings


def _measure_backlogs(
    deployments: dict[str, "_Deployment"], findings: Findings, *, quick: bool
) -> None:
    count = 10_000 if quick else 30_000
    deployments["cdc"].drain(2 * count, _AGGREGATES)  # warms up Connect's and Kafka's JVMs
    drains = {n: functools.partial(d.drain, count, _AGGREGATES) for n, d in deployments.items()}
    measured = in_turn(drains, rounds=1 if quick else 3)
    findings.medians("scaling.events_per_second", measured)
    for name, deployment in deployments.items():
        if name != "thread":
            findings.ratio(f"scaling.drain_vs_thread.{name}", measured.ratio(name, "thread"))
        work = deployment.last_drain
        findings.figure(f"scaling.backlog_statements.{name}", work.statements / count * 1000)
        findings.figure(f"scaling.backlog_cpu_us.{name}", work.cpu_seconds / count * 1e6)
        rate = deployment.drain(count if name == "cdc" else count // 5, 1)
        findings.rate(f"scaling.hot_events_per_second.{name}", rate)


def _measure_read_back(deployment: "_Deployment", findings: Findings, *, quick: bool) -> None:
    count = 10_000 if quick else 30_000
    shop = deployment.shops[0].with_settings({"cdc.read-back": "false"})
    variants = {"read_back": deployment, "offset_only": attrs.evolve(deployment, shops=[shop])}
    drains = {n: functools.partial(d.drain, count, _AGGREGATES) for n, d in variants.items()}
    ratio = in_turn(drains, rounds=1 if quick else 3).ratio("read_back", "offset_only")
    findings.ratio("scaling.read_back_vs_offset_only", ratio)
    print(f"backlog rate with read-back, relative to the offset alone: {ratio}")
    for name, variant in variants.items():
        rounds = [variant.confirm(count) for _ in range(1 if quick else 3)]
        for key, seconds in zip(("relay", "database"), zip(*rounds, strict=True), strict=True):
            cost = statistics.median(seconds) / count * 1e6
            findings.figure(f"scaling.confirm_{key}_cpu_us.{name}", cost)
            print(f"confirmation, {name}: {cost:.0f} µs of {key} CPU per event")


@attrs.define(kw_only=True, eq=False)
class _Deployment:
    """One layout's databases and processes. ``apps`` only store events and inspect the tables."""

    layout: _Layout
    shops: Sequence[Shop]
    apps: Sequence[Application[sa.Engine]]
    servers: Cluster
    meter: WorkMeter
    topic: Topic
    processes: Processes
    last_drain: Work = attrs.field(init=False)

    def drain(self, count: int, aggregates: int) -> float:
        """Return the events per second that reach Kafka from a backlog, after its first tenth."""
        start = self.topic.size()
        shards = self.apps[:aggregates]
        for app in shards:
            _commit(app, f"template-{time.monotonic_ns()}")
            fill = _FILL.format(count=count // len(shards), aggregates=aggregates)
            _execute(app, fill, "ANALYZE outbox_message")
        with self._sending(self.shops, self.layout.relays):
            # Until its first record, the connector skips the WAL of earlier measurements.
            _wait(lambda: self.topic.size() > start, "the first event")
            before = self.meter.read()
            _wait(lambda: self.topic.size() >= start + count // 10, "a tenth of the backlog")
            began, sent = time.monotonic(), self.topic.size() - start
            _wait(lambda: self.topic.size() >= start + count, "the backlog")
            rate = (count - sent) / (time.monotonic() - began)
            self._purge()
            self.last_drain = self.meter.read() - before
        extra = self.topic.size() - start - count
        if extra != (self.layout.mode == "cdc"):  # the connector also sends the template
            raise BenchError(f"expected {count} events on the topic, got {count + extra}")
        for app in self.apps:
            _execute(app, "VACUUM /* benchmark */ outbox_message")
        return rate

    def confirm(self, count: int) -> tuple[float, float]:
        """Return the CPU seconds of this process and of the database to confirm sent events."""
        (shop,), (app,) = self.shops, self.apps
        confirming = shop.application()
        with self._sending([], 0), closing(confirming.store), closing(confirming.cdc) as connector:
            connector.confirm()  # connects, and starts at the end of the topic
            start = self.topic.size()
            _commit(app, f"template-{time.monotonic_ns()}")
            fill = _FILL.format(count=count, aggregates=_AGGREGATES)
            _execute(app, fill, "ANALYZE outbox_message")
            _wait(lambda: self.topic.size() > start + count, "the backlog", 0.5)
            before, began, confirmed = self.meter.read(), time.process_time(), []

            def is_confirmed() -> bool:
                confirmed.append(connector.confirm())
                return sum(confirmed) >= count

            _wait(is_confirmed, "the confirmations", 1)
            cost = time.process_time() - began, (self.meter.read() - before).cpu_seconds
        confirming.engine.dispose()
        self._purge()
        _execute(app, "VACUUM /* benchmark */ outbox_message")
        return cost

    def steady_load(self, count: int) -> dict[str, float]:
        """Commit at a fixed rate in a child process, and consume in this one."""
        notify = str(self.layout.mode == "relay" and not self.layout.in_writer)
        shops = [shop.with_settings({"outbox.notify": notify}) for shop in self.shops]
        roles = ["write", "relay"] if self.layout.in_writer else []
        baseline = self._wal_without_events()
        total = _WARM_UP + count
        writes = self._row_writes()
        self.topic.skip_all()
        with (
            _latencies(self.shops[0]) as seconds,
            self._sending(shops, 0 if roles else self.layout.relays),
        ):
            if not roles:  # waits until the senders have started and caught up
                _commit(self.apps[0], "probe")
                _wait(lambda: seconds, "the probe")
                seconds.clear()
            before = self.meter.read()
            self.processes.start("writer", _write_steadily, shops, roles, total)
            self.processes.join("writer")
            _wait(lambda: len(seconds) >= total, "the consumer")
            self._purge()
            work = self.meter.read() - before
        return {
            "p50_ms": percentile(seconds[_WARM_UP:], 0.5) * 1000,
            "p99_ms": percentile(seconds[_WARM_UP:], 0.99) * 1000,
            "statements": work.statements / total,
            "row_writes": (self._row_writes() - writes) / total,
            "wal_bytes": work.wal_bytes / total - baseline,
        }

    @contextmanager
    def _sending(self, shops: Sequence[Shop], relays: int) -> Iterator[None]:
        names = {f"relay-{i}-{n}": shop for i, shop in enumerate(shops) for n in range(relays)}
        if self.layout.mode == "cdc":
            self.servers.resume_connector()
            _wait(self.servers.task_holder, "the task")
        for name, shop in names.items():
            self.processes.start(name, relay, shop)
        yield
        self.processes.stop(*names)
        if self.layout.mode == "cdc":
            _stop_connector(self.servers)

    def _purge(self) -> None:
        """Wait until every row is sent or confirmed, then purge as a relay would."""
        for app in self.apps:
            _wait(lambda app=app: not _scalar(app, f"{_WAITING} LIMIT 1"), "the last row", 0.5)
            while app.store.purge(older_than=dt.timedelta(microseconds=1), batch_size=1000):
                pass

    def _wal_without_events(self) -> float:
        before = self.meter.read()
        for number in range(_WARM_UP):
            with self.apps[0].session() as session:
                session.add(Order(id=f"plain-{number}", steps=0))
                session.commit()
        return (self.meter.read() - before).wal_bytes / _WARM_UP

    def _row_writes(self) -> int:
        """Return the rows inserted, updated and deleted. A backend reports them when it exits."""
        others = (
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
            "AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )
        writes = (
            "SELECT n_tup_ins + n_tup_upd + n_tup_del FROM pg_stat_user_tables "
            "WHERE relname = 'outbox_message'"
        )
        for app in self.apps:
            app.store.close()
            app.engine.dispose()
            _wait(lambda app=app: not _scalar(app, others), "the connections to close")
        return sum(_scalar(app, writes) for app in self.apps)


@contextmanager
def _deployed(name: str, servers: Cluster, meter: WorkMeter) -> Iterator[_Deployment]:
    layout = _LAYOUTS[name]
    shop = servers.shop.in_mode(layout.mode)
    if layout.mode == "relay":
        shop = attrs.evolve(shop, name=f"{shop.name}_{name}", settings={})
    with ExitStack() as stack:
        shops, apps = [], []
        for number in range(layout.databases):
            meter.execute(f"CREATE DATABASE {name}_{number}")
            url = sa.make_url(shop.database).set(database=f"{name}_{number}")
            shops.append(attrs.evolve(shop, database=str(url)))
            apps.append(app := shops[-1].application())
            stack.callback(app.engine.dispose)
            stack.callback(app.store.close)
            Base.metadata.create_all(app.engine)
        app.create_topics(queues=PARTITIONS, replication=1)
        if layout.mode == "cdc":
            app.cdc.apply()
            _wait(lambda: app.cdc.status().is_ready, "the connector", 0.5)
            _stop_connector(servers)
        processes = Processes(_FOLDER)
        stack.callback(processes.kill_all)
        yield _Deployment(
            layout=layout,
            shops=shops,
            apps=apps,
            servers=servers,
            meter=meter,
            topic=stack.enter_context(closing(Topic(shop.name, shop.group))),
            processes=processes,
        )


def _stop_connector(servers: Cluster) -> None:
    servers.stop_connector()
    _wait(lambda: not servers.task_holder(), "the task to stop")


@contextmanager
def _latencies(shop: Shop) -> Iterator[list[float]]:
    """Consume new events, and yield the seconds from each commit to its handler."""
    seconds: list[float] = []
    app = shop.application()

    @app.subscriber("latency")
    def record(event: OrderChanged) -> None:
        seconds.append(time.monotonic() - event.raised_at)

    app.start(roles=["consume"])
    try:
        yield seconds
    finally:
        app.shutdown()
        app.engine.dispose()


def _write_steadily(shops: Sequence[Shop], roles: Sequence[str], count: int) -> None:
    apps = [shop.application() for shop in shops]
    for app in apps:
        app.start(roles=roles)
    started = time.monotonic()
    for number in range(count):
        time.sleep(max(0.0, started + number / _COMMITS_PER_SECOND - time.monotonic()))
        _commit(apps[number % len(apps)], f"order-{number}")
    for app in apps:
        app.shutdown()


def _commit(app: Application[sa.Engine], order_id: str) -> None:
    with app.session() as session:
        session.add(order := Order(id=order_id, steps=0))
        order.change()
        session.commit()


def _execute(app: Application[sa.Engine], *statements: str) -> None:
    with app.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def _scalar(app: Application[sa.Engine], query: str) -> int:
    with app.engine.connect() as connection:
        return connection.exec_driver_sql(query).scalar() or 0


def _wait(condition: Callable[[], object], what: str, poll_seconds: float = 0.03) -> None:
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchError(f"waited {_TIMEOUT_SECONDS} s for {what}; see {_FOLDER}")
        time.sleep(poll_seconds)


def _table(findings: Findings) -> str:
    values = findings.figures | findings.rates
    rows = [["", *(layout.title for layout in _LAYOUTS.values())]]
    for key, (title, style) in _ROWS.items():
        rows.append([title, *(format(values[f"scaling.{key}.{n}"], style) for n in _LAYOUTS)])
    header, *lines = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---" * len(rows[0]) + "|", *lines])


if __name__ == "__main__":
    run(quick="--quick" in sys.argv)
