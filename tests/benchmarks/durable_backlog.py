"""Throughput and memory of a durable subscriber with a large backlog, or with postponed rows.

SQL fills the tables with copies of one delivery that the library has stored. In each round, a new
process handles the same number of events in batches: all of the small backlog, or the next ones of
the large backlog.
"""

import datetime as dt
import multiprocessing
import re
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import attrs
import sqlalchemy as sa

from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn
from tests.benchmarks.subscribers import (
    BATCH_SIZE,
    Effects,
    application,
    execute,
    own_schema,
    subscribe,
)
from tests.benchmarks.verification import check_delivered
from tests.support.costs.databases import BenchError
from tests.support.costs.orders import OrderChanged

_STEPS = 10  # events per aggregate
_TABLES = ("durable_delivery", "durable_queue")
_KEY = "md5(aggregate)"
_DUE = "now() - interval '1 minute' + n * interval '1 microsecond'"
_COPY = """
INSERT INTO {table} ({columns}) SELECT {values}
FROM generate_series(0, {count} - 1) AS n, LATERAL (SELECT
    '{prefix}-' || mod(n, {aggregates}) AS aggregate, n / {aggregates} AS step,
    CAST(CAST(lpad(to_hex(n), 8, '0') || substr(md5('{prefix}' || n), 9) AS uuid) AS text) AS new_id
) AS generated, template_{table}
"""
_DELIVERY = {
    "message_id": "new_id",
    "aggregate_id": "aggregate",
    "aggregate_version": "step + 1",
    "payload": """replace(replace(replace(payload, message_id, new_id), aggregate_id, aggregate),
        '"step":0', '"step":' || step)""",
    "queue_key": _KEY,
    "seq": "step",
    "due_at": _DUE,
}


def run(*, quick: bool) -> Findings:
    """Measure on PostgreSQL."""
    if quick:
        return measure(small=2_000, large=100_000, postponed=10_000, rounds=1)
    return measure(small=20_000, large=1_000_000, postponed=100_000, rounds=3)


def measure(*, small: int, large: int, postponed: int, rounds: int) -> Findings:
    with ExitStack() as stack:
        backlogs = {
            name: _Backlog(stack.enter_context(own_schema("postgresql")), small)
            for name in ("20k", "1m", "postponed")
        }
        backlogs["1m"].fill("order", large)
        backlogs["postponed"].fill("postponed", postponed, behind_dead_letters=True)
        measured = in_turn(
            {name: backlog.drain for name, backlog in backlogs.items()}, rounds=rounds
        )
    findings = Findings()
    findings.ratio("durable_pending_1m_vs_20k", measured.ratio("1m", "20k"))
    findings.ratio("durable_postponed_vs_clean", measured.ratio("postponed", "20k"))
    for name, backlog in backlogs.items():
        findings.figure(f"durable_peak_rss_mb.{name}", max(backlog.peaks))
    findings.medians("handled_per_second.backlog", measured)
    return findings


@attrs.define(eq=False)
class _Backlog:
    engine: sa.Engine
    per_round: int
    peaks: list[float] = attrs.field(factory=list)
    _runnable: int = 0

    def __attrs_post_init__(self) -> None:
        app, metadata = application(self.engine)
        subscribe(app, Effects(self.engine), delay=dt.timedelta(days=1))  # it stays pending
        metadata.create_all(self.engine)
        with app:
            with app.session() as session, session.begin():
                event = OrderChanged(aggregate_id="template", step=0)
                app.outbox.recorder(session).record("bench.order", event.aggregate_id, event)
            app.wait_until_idle()
        for name in _TABLES:
            execute(
                self.engine, f"CREATE TABLE template_{name} AS TABLE {name}", f"TRUNCATE {name}"
            )

    def fill(self, prefix: str, rows: int, *, behind_dead_letters: bool = False) -> None:
        aggregates, steps = rows // _STEPS, _STEPS + behind_dead_letters
        delivery, queue = dict(_DELIVERY), {"queue_key": _KEY, "tail": str(steps), "due_at": _DUE}
        if behind_dead_letters:
            delivery["status"] = "CASE WHEN step = 0 THEN 'FAILED' ELSE status END"
            queue["due_at"] = "NULL"
        else:
            self._runnable += rows
        for table, changes, rows_per_aggregate in zip(
            _TABLES, (delivery, queue), (steps, 1), strict=True
        ):
            columns = sa.inspect(self.engine).get_columns(table)
            names = [column["name"] for column in columns if column["name"] != "id"]
            copy = _COPY.format(
                table=table,
                columns=", ".join(names),
                values=", ".join(changes.get(name, name) for name in names),
                count=aggregates * rows_per_aggregate,
                prefix=prefix,
                aggregates=aggregates,
            )
            execute(self.engine, copy, f"VACUUM ANALYZE {table}")

    def drain(self) -> float:
        effects = Effects(self.engine)
        if len(effects.committed()) == self._runnable:
            self.fill(f"order{len(self.peaks)}", self.per_round)
        with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as processes:
            rate, peak = processes.submit(_handle, self.engine.url, self.per_round).result()
        self.peaks.append(peak)
        query = "SELECT aggregate_id FROM durable_delivery WHERE status = 'DONE'"
        with self.engine.connect() as connection:
            done = Counter(connection.exec_driver_sql(query).scalars())
        if any(aggregate_id.startswith("postponed") for aggregate_id in done):
            raise BenchError("an event behind a dead letter was handled")
        expected = [
            (aggregate_id, step) for aggregate_id, count in done.items() for step in range(count)
        ]
        check_delivered(effects.committed(), expected)
        return rate


def _handle(url: sa.URL, count: int) -> tuple[float, float]:
    """Return the events per second, and this process's peak resident memory in MiB."""
    effects = Effects(sa.create_engine(url))
    app, _ = application(effects.engine)
    subscribe(app, effects, batch_size=BATCH_SIZE)
    effects.expect(count)
    started = time.perf_counter()
    with app:
        effects.wait_until_committed()
        seconds = time.perf_counter() - started
    effects.engine.dispose()
    # Not ru_maxrss, which a process inherits from its parent.
    kibibytes = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]
    return count / seconds, int(kibibytes) / 1024
