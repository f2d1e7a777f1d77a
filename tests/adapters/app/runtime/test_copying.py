"""Without a broker, the relay lets PostgreSQL copy the outbox's rows to their deliveries."""

import threading

import pytest
import sqlalchemy as sa
from opentelemetry.sdk.trace import TracerProvider

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox.relay import copying
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.adapters.app.test_jobs import Write, commit, writing_router
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Step,
    an_app,
    notes,
    on_postgresql,
    publish,
    rows,
)
from tests.support.waiting import eventually

pytestmark = on_postgresql

WORKER = ["relay", "consume"]
UNSENT = "SELECT 1 FROM outbox_message WHERE status <> 'SENT'"


@pytest.fixture
def claimed(monkeypatch):
    """Collect the payloads of each of the relay's claims."""
    claim_pending = SqlAlchemyOutboxStore.claim_pending
    batches = []

    def record(store, **options):
        batch = claim_pending(store, **options)
        batches.append([row.message.payload for row in batch])
        return batch

    monkeypatch.setattr(SqlAlchemyOutboxStore, "claim_pending", record)
    return batches


@pytest.fixture
def web(new_engine):
    return an_app(new_engine(), routers=[writing_router()], roles=[])


def drain(engine, settings=None, **arguments):
    with an_app(engine, settings, routers=[writing_router()], roles=WORKER, **arguments) as worker:
        assert worker.wait_until_idle(PATIENCE)


def ordered_jobs(labels):
    return [Write(aggregate_id=label[0], label=label) for label in labels.split()]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_a_backlog_is_counted_and_handled_without_a_claim(
    web, new_engine, database, claimed, driver
):
    published = []
    confirmed = []

    class Metrics(NoMetrics):
        def published(self, event_type, path):
            published.append((event_type, path))

        def sends_confirmed(self, batch, _path):
            confirmed.extend(delivered.claimed.message.message_id for delivered in batch)

    jobs = ordered_jobs("a1 a2 a3 a4 a5")
    commit(web, *jobs)
    engine = new_engine(database.url.set(drivername=f"postgresql+{driver}"))

    drain(engine, {"outbox.batch-size": 2}, metrics=Metrics())

    assert notes(database) == ["a1", "a2", "a3", "a4", "a5"]
    assert claimed == []
    assert published == [(Write.event_type, "relay")] * 5
    assert confirmed == [job.event_id for job in jobs]


def test_a_claim_takes_what_the_copy_has_left(web, new_engine, database, claimed):
    unusual = Write(aggregate_id="a", event_id="chosen-by-the-user", label="a2")
    commit(web, *ordered_jobs("a1"), unusual, *ordered_jobs("a3 b1"))

    drain(new_engine())

    assert notes(database, "a") == ["a1", "a2", "a3"]
    assert [len(batch) for batch in claimed] == [2]


@pytest.mark.parametrize(
    "failing", ["SELECT 1 / 0", "SELECT pg_terminate_backend(pg_backend_pid())"]
)
def test_a_copy_that_keeps_failing_stalls_nothing(web, new_engine, database, monkeypatch, failing):
    requests = []

    def fail(_store, connection, request, **_):
        requests.append(request)
        connection.exec_driver_sql(failing)

    monkeypatch.setattr(SqlAlchemyDeliveryStore, "copy_in", fail)
    commit(web, *ordered_jobs("a1"))

    drain(new_engine())

    assert requests
    assert notes(database) == ["a1"]


def test_after_a_rejected_copy_the_rest_of_a_backlog_is_copied(
    web, new_engine, claimed, monkeypatch
):
    copy_in = SqlAlchemyDeliveryStore.copy_in

    def fail_once(_store, connection, **_):
        monkeypatch.setattr(SqlAlchemyDeliveryStore, "copy_in", copy_in)
        connection.exec_driver_sql("SELECT 1 / 0")

    monkeypatch.setattr(SqlAlchemyDeliveryStore, "copy_in", fail_once)
    instant = MILLISECOND / 1000
    monkeypatch.setattr(copying, "_SUSPENSION", Backoff(base=instant, cap=instant))
    commit(web, *ordered_jobs("a1 b1 c1 d1 e1 f1"))

    drain(new_engine(), {"outbox.batch-size": 2})

    assert [len(batch) for batch in claimed] == [2]


def test_a_copy_whose_response_is_lost_waits_for_neither_a_lease_nor_a_poll(web, engine, database):
    is_lost = threading.Event()

    @sa.event.listens_for(engine, "after_cursor_execute")
    def lose_response(connection, _cursor, statement, *_):
        if "with_gaps" in statement and rows(database, "SELECT 1 FROM durable_queue"):
            is_lost.set()
            connection.exec_driver_sql("SELECT pg_terminate_backend(pg_backend_pid())")

    settings = {"durable.lease": "10m"}
    with an_app(engine, settings, routers=[writing_router()], roles=WORKER) as worker:
        assert worker.wait_until_idle(PATIENCE)
        commit(web, *ordered_jobs("a1"))
        eventually(lambda: notes(database) == ["a1"])

    assert is_lost.is_set()


def test_tracing_sees_each_event(web, new_engine, claimed, monkeypatch):
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)
    commit(web, *ordered_jobs("a1"))

    drain(new_engine())

    assert len(claimed[0]) == 1


def test_a_custom_store_sees_each_event(web, new_engine, claimed):
    class CustomStore(SqlAlchemyOutboxStore):
        pass

    commit(web, *ordered_jobs("a1"))
    engine = new_engine()

    drain(engine, store=CustomStore(engine, web.store.table))

    assert len(claimed[0]) == 1


@pytest.mark.parametrize("end", ["handlers catch up", "shutdown"])
def test_a_small_commit_passes_a_paused_bulk_which_resumes_without_a_poll(
    new_engine, database, monkeypatch, wake, end
):
    monkeypatch.setattr(copying, "_PAUSE_SECONDS", HOUR.total_seconds())
    monkeypatch.setattr(copying, "_MAX_PACED_AGE", 4 * PATIENCE)
    settings = {
        "outbox.poll-interval": "1h",
        "outbox.batch-size": 50,
        "outbox.notify": False,
        "outbox.grace": "2m",
    }
    app = an_app(new_engine(), settings, events=[Step, Write])
    is_busy = threading.Event()
    has_passed = threading.Event()
    app.subscriber("urgent", event_type=Step)(lambda _: has_passed.set())

    @app.subscriber("bulk", batch_size=10)
    def handle(jobs: list[Write]) -> None:
        is_busy.set()
        wake.wait(PATIENCE.total_seconds())

    with app:
        with app.session() as session, session.begin():
            # A job without a key does not pass the relay.
            for number in range(300):
                enqueue(session, Write(aggregate_id=f"bulk-{number}", label="bulk"))
        assert is_busy.wait(PATIENCE.total_seconds())
        publish(an_app(new_engine(), roles=[]), "a1")
        app._lifecycle.runtime.senders.relay.wake()  # as a notification does
        assert has_passed.wait(PATIENCE.total_seconds())
        assert len(rows(database, UNSENT)) >= 100
        wake.set()
        if end == "handlers catch up":
            eventually(lambda: not rows(database, UNSENT))

    assert not rows(database, UNSENT)
