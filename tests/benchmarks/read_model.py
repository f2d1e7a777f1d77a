"""The first load of a read model on PostgreSQL, and another subscriber's latency meanwhile.

python -m tests.benchmarks.read_model 100000
"""

import argparse
import resource
import statistics
import sys
import tempfile
import time
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Application
from tests.support.databases import own_database
from tests.support.durable.service import Echo, Step

EVENTS_PER_AGGREGATE = 5
PROBE_SECONDS = 0.1
BASELINE_PROBES = 50
FILL = """
INSERT INTO outbox_archive (id, message_id, aggregate_type, aggregate_id, event_index, event_type,
    event_version, payload, headers, status, attempts, failures, created_at, sent_at)
SELECT n, 'past-' || n, 'order', n % :aggregates, 0, 'durable.step', 1,
    replace(replace(:payload, :event_id, 'past-' || n), 'KEY', CAST(n % :aggregates AS text)),
    '{}', 'SENT', 0, 0, now() - interval '1 year' + n * interval '1 ms', now()
FROM generate_series(1, :events) AS n
"""


def fill_archive(app, events):
    sample = app.outbox.encoding.encode(
        Step(aggregate_id="KEY", label="x" * 100), aggregate_type="order"
    )
    parameters = {
        "events": events,
        "aggregates": events // EVENTS_PER_AGGREGATE,
        "payload": sample.payload.decode(),
        "event_id": sample.message_id,
    }
    with app.engine.begin() as connection:
        connection.execute(sa.text(FILL), parameters)
        connection.exec_driver_sql("ANALYZE outbox_archive")


def measure(engine, events):
    metadata = sa.MetaData()
    batches = sa.Table("batches", metadata, sa.Column("size", sa.Integer))
    app = Application.service("shop", engine, metadata=metadata, events=[Step, Echo], archive=True)
    latencies = {}
    phase_starts = {}

    @app.read_model("count", tables=[batches], batch_size=200)
    def count(batch: list[Step], session: orm.Session) -> None:
        session.execute(sa.insert(batches).values(size=len(batch)))

    @app.subscriber("probe")
    def probe(event: Echo) -> None:
        latencies.setdefault(event.label, []).append(time.time() - event.occurred_at.timestamp())

    metadata.create_all(engine)
    fill_archive(app, events)
    with app:
        while len(latencies.get("READY", ())) < BASELINE_PROBES:
            phase = app.read_models.status("count").phase.value
            phase_starts.setdefault(phase, time.monotonic())
            with app.session() as session, session.begin():
                event = Echo(aggregate_id=str(time.monotonic()), label=phase)
                app.outbox.recorder(session).record("probe", event.aggregate_id, event)
            time.sleep(PROBE_SECONDS)
    with engine.connect() as connection:
        assert connection.scalar(sa.select(sa.func.sum(batches.c.size))) == events
    seconds = phase_starts["READY"] - phase_starts["LOADING"]
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    yield f"{events} events in {seconds:.1f} s ({events / seconds:.0f}/s), peak RSS {peak:.0f} MB"
    for phase, samples in latencies.items():
        percentiles = statistics.quantiles(samples, n=100, method="inclusive")
        yield (
            f"{phase} from {phase_starts[phase] - phase_starts['LOADING']:.1f} s: latency "
            f"p50 {percentiles[49] * 1000:.0f} ms, p99 {percentiles[98] * 1000:.0f} ms"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("events", type=int)
    events = parser.parse_args().events
    with tempfile.TemporaryDirectory() as folder, own_database("postgresql", Path(folder)) as url:
        engine = sa.create_engine(url)
        sys.stdout.writelines(f"{line}\n" for line in measure(engine, events))
        engine.dispose()


if __name__ == "__main__":
    main()
