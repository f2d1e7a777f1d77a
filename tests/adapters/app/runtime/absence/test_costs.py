"""What an absence costs a start and a purge, in rows."""

import contextlib

import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_app.runtime import missed_events
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, durable_tables, outbox_table
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from tests.adapters.app.runtime.absence.shop import DAY, WEEK, age_tables
from tests.adapters.sqlalchemy.size import service as sized
from tests.adapters.sqlalchemy.size.read_counter import ReadCounter
from tests.adapters.sqlalchemy.size.rows import add_sent
from tests.broker_suites.durable_brokers import Count, Service
from tests.support.databases import age_rows, is_mysql, own_database
from tests.support.durable.service import TABLES, rows
from tests.support.waiting import eventually

_PURGEABLE = 100


def _on(*servers):
    return [pytest.param(name, marks=pytest.mark.service(name)) for name in servers]


@pytest.mark.parametrize("broker", _on("rocketmq", "kafka"))
def test_a_start_after_a_day_copies_no_row_if_the_broker_has_lost_nothing(
    broker, tmp_path, monkeypatch
):
    service = Service(broker, tmp_path)
    handled = []

    def application(roles):
        app = service.application(events=[Count], roles=roles)
        app.subscriber("counter", event_type=Count)(lambda job: handled.append(job.number))
        return app

    def send(numbers):
        with application("write,relay") as app:
            with app.session() as session, session.begin():
                for number in numbers:
                    enqueue(session, Count(number=number))
            unsent = "SELECT id FROM outbox_message WHERE sent_at IS NULL"
            eventually(lambda: not rows(app.engine, unsent), seconds=60)

    with service.with_topics(application("consume")) as worker:
        send([0])
        eventually(lambda: handled, seconds=60)
    send(range(1, 51))
    age_tables(worker.engine, DAY)
    copied = []
    monkeypatch.setattr(missed_events.MissedEvents, "_store", lambda _, rows: copied.extend(rows))

    with application("consume"):
        eventually(lambda: len(handled) == 51, lambda: handled, seconds=60)

    assert copied == []
    assert sorted(handled) == list(range(51))


@pytest.mark.parametrize("server", _on("postgresql", "mariadb"))
@pytest.mark.parametrize("many", [10_000, pytest.param(50_000, marks=pytest.mark.slow)])
def test_only_the_first_purge_reads_more_with_more_kept_rows(server, many, tmp_path):
    if server == "mariadb" and is_mysql():
        pytest.skip("MySQL has neither the counter Rows_read nor sequence tables")

    small = _reads_of_purges(server, 1_000, tmp_path)
    large = _reads_of_purges(server, many, tmp_path)

    print(f"{server}: {small} with 1,000 kept rows, {large} with {many:,}")  # shown with -s
    assert large[0] - small[0] >= many - 1_000  # which shows that the counter notices them
    for few_kept, many_kept in zip(small[1:], large[1:], strict=True):
        assert many_kept - few_kept < 10 * _PURGEABLE  # deeper indexes add a few pages per row


def _reads_of_purges(server, kept_count, folder):
    """Return the reads of three purges. Each finds new rows to delete behind the kept ones."""
    with own_database(server, folder) as url, contextlib.ExitStack() as stack:
        engine = sa.create_engine(url)
        stack.callback(engine.dispose)
        metadata = sized.Base.metadata
        outbox_table(metadata)
        durable_tables(metadata)
        metadata.create_all(engine)
        counter = stack.enter_context(ReadCounter(engine).listening())
        store = stack.enter_context(contextlib.closing(SqlAlchemyOutboxStore(engine)))
        with engine.begin() as connection:
            absent = Registration(subscriber="ledger", event_type="size.kept")
            SubscriptionRows(TABLES.subscriptions, "shop").add_missing(connection, [absent])
            age_rows(connection, TABLES.subscriptions, ["served_at"], 4 * WEEK)
            add_sent(connection, "kept", kept_count, newest_age=3 * WEEK)
        reads = []
        for number in range(3):
            with engine.begin() as connection:
                age = 2 * WEEK - number * DAY
                add_sent(connection, f"other{number}", _PURGEABLE, newest_age=age)
                analyze = "ANALYZE" if server == "postgresql" else "ANALYZE TABLE"
                connection.exec_driver_sql(f"{analyze} outbox_message")
            before = counter.total()
            assert store.purge(older_than=WEEK) == _PURGEABLE
            reads.append(counter.total() - before)
        return reads
