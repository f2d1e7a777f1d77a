"""A relay's claims on PostgreSQL, with a plain backlog and with rows behind a retry.

python -m tests.benchmarks.blocked_outbox 1000000
"""

import argparse
import contextlib
import datetime as dt
import queue
import statistics
import threading
import time

import attrs
import sqlalchemy as sa

import pragmatic_ddd
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.support.costs.databases import bench_database
from tests.support.costs.fill import Rows, fill, insert
from tests.support.costs.publisher import NoPublisher
from tests.support.waiting import eventually

CONFIG = OutboxRelayConfig(poll_interval=dt.timedelta(seconds=1))  # as in an Application
BACKDATING_SECONDS = 300  # of an Application's small commit (ADR 0042)
OUTAGE_SECONDS = 3600
WAKE_SECONDS = 0.02
LOAD_SECONDS = 10
DEADLINE_SECONDS = 60
# The time before each healthy event, in claim durations, so that they arrive in different phases.
GAPS = (0.3, 0.7, 1.1, 1.5, 1.9)
PAGES = """
SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read
FROM pg_statio_user_tables WHERE relname = :table
"""


class TimedStore(SqlAlchemyOutboxStore):
    """Records the start and the end of each claim."""

    def __init__(self, database):
        super().__init__(database.engine, database.outbox)
        self.claims = []

    def claim_pending(self, **arguments):
        started = time.monotonic()
        claimed = super().claim_pending(**arguments)
        self.claims.append((started, time.monotonic()))
        return claimed


@attrs.define(eq=False)
class Broker(NoPublisher):
    """Records when each healthy event arrives."""

    arrivals: queue.Queue = attrs.field(factory=queue.Queue)

    def publish_stored(self, message):
        if message.aggregate_id.startswith("healthy"):
            self.arrivals.put(time.monotonic())
        return super().publish_stored(message)


def add_plain_backlog(database, size):
    fill(database, Rows(count=size, age_seconds=0))


def add_rows_behind_a_retry(database, size):
    insert(database, Rows(count=1, prefix="retry", age_seconds=OUTAGE_SECONDS))
    retry_at = dt.datetime.now(dt.UTC) + dt.timedelta(minutes=30)
    with database.engine.begin() as connection:
        connection.execute(database.outbox.update().values(failures=1, due_at=retry_at))
    fill(database, Rows(count=size, aggregates=1, of="retry", age_seconds=OUTAGE_SECONDS))


def pages_read(database):
    """The pool has only one connection so far, whose counts this publishes."""
    with database.engine.begin() as connection:
        connection.exec_driver_sql("SELECT pg_stat_force_next_flush()")
    with database.engine.begin() as connection:
        return connection.execute(sa.text(PAGES), {"table": database.outbox.name}).scalar_one()


def measure_a_claim(database, store):
    """Return the pages and the seconds of one claim."""
    before = pages_read(database)
    claimed = store.claim_pending(batch_size=CONFIG.batch_size, lease=CONFIG.lease)
    pages = pages_read(database) - before
    store.release(claimed)
    started, ended = store.claims[-1]
    return pages, ended - started


@contextlib.contextmanager
def woken_often(relay):
    """Wake the relay as 50 commits a second to a blocked aggregate would."""
    has_ended = threading.Event()

    def wake():
        while not has_ended.wait(WAKE_SECONDS):
            relay.wake()

    thread = threading.Thread(target=wake)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def measure_waits(database, broker, claim_seconds):
    waits = []
    for number, gap in enumerate(GAPS):
        time.sleep(gap * claim_seconds)
        started = time.monotonic()
        insert(database, Rows(count=1, prefix=f"healthy{number}", age_seconds=BACKDATING_SECONDS))
        waits.append(broker.arrivals.get(timeout=DEADLINE_SECONDS) - started)
    return waits


def measure_share_of_claiming(store):
    """Return the share of the time that claims take, from the start of one to that of another."""
    first = len(store.claims)
    time.sleep(LOAD_SECONDS)
    eventually(lambda: len(store.claims) >= first + 4, seconds=DEADLINE_SECONDS)
    # The first claim after a batch follows it at once.
    *claims, (last_started, _) = store.claims[first + 1 :]
    return sum(ended - started for started, ended in claims) / (last_started - claims[0][0])


def measure(title, add_rows, size, *, is_blocked):
    with (
        bench_database("postgresql") as database,
        contextlib.closing(TimedStore(database)) as store,
    ):
        add_rows(database, size)
        pages, seconds = measure_a_claim(database, store)
        print(f"{title}: a claim reads {pages:,} pages in {seconds:.3f} s", flush=True)
        broker = Broker()
        with OutboxRelay(store=store, publisher=broker, config=CONFIG) as relay, woken_often(relay):
            waits = measure_waits(database, broker, seconds)
            median = statistics.median(waits)
            print(f"  a healthy event waits {median:.3f} s (median), at most {max(waits):.3f} s")
            if is_blocked:
                print(f"  empty claims take {measure_share_of_claiming(store):.0%} of the time")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", type=int)
    size = parser.parse_args().rows
    print(f"{size:,} rows, with {pragmatic_ddd.__path__[0]}")
    measure("A plain backlog", add_plain_backlog, size, is_blocked=False)
    measure("Rows behind a retry", add_rows_behind_a_retry, size, is_blocked=True)


if __name__ == "__main__":
    main()
