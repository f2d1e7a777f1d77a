"""A commit stores a job without a key for its subscribers, and a success needs no queue row."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.outbox.config import LARGE_COMMIT_SIZE
from pragmatic_ddd.errors import OutboxStoreError, WaitTimeoutError
from pragmatic_ddd.ports import PublishPath
from pragmatic_ddd_app import Retry, Router, enqueue
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, make_sqlite_safe, outbox_table
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key
from tests.adapters.app.test_jobs import Write, commit, writing_router
from tests.support.databases import user_with
from tests.support.durable.service import (
    GROUP,
    HOUR,
    PATIENCE,
    Base,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    on_postgresql,
    on_servers,
    record,
    rows,
    states,
)
from tests.support.waiting import eventually

_SECONDS = PATIENCE.total_seconds()
_UNQUEUED = "SELECT subscriber FROM durable_delivery WHERE claim_at IS NOT NULL ORDER BY subscriber"
_OUTBOX = "SELECT status FROM outbox_message ORDER BY id"
_QUEUES = "SELECT claimed FROM durable_queue"


def router_with(handler, name="writer", **options):
    router = Router()
    router.subscriber(name, event_type=Write, **options)(handler)
    return router


def refuse_commit(_connection):
    raise RuntimeError("refused")


class BlockedHandler:
    """Records its calls, and waits in the one for the label ``blocked`` until it is released."""

    def __init__(self):
        self.labels = []
        self.released = threading.Event()

    def handle(self, job):
        self.labels.append(job.label)
        if job.label == "blocked":
            assert self.released.wait(_SECONDS)


@pytest.fixture
def blocked():
    handler = BlockedHandler()
    yield handler
    handler.released.set()


@pytest.fixture
def web(new_engine):
    """A started process that runs no job."""
    with an_app(new_engine(), routers=[writing_router()], roles=[]) as app:
        yield app


@on_every_database
def test_the_commit_stores_only_the_jobs_without_a_key_or_a_delay(web, database):
    job = Write(label="no key")

    with web.session() as session:
        record(web, session, "a1")
        enqueue(session, job)
        enqueue(session, Write(aggregate_id="key", label="key"))
        enqueue(session, Write(label="later"), after=HOUR)
        session.commit()
        committed = [event.label for event in web.committed_events(session)]

    assert committed == ["a1", "no key", "key"]
    assert sorted(rows(database, _OUTBOX)) == [("PENDING",), ("PENDING",), ("SENT",)]
    queue_key = hashed_key(GROUP, "writer", Write.event_type, job.aggregate_id)
    stored = "SELECT message_id, queue_key FROM durable_delivery WHERE claim_at IS NOT NULL"
    assert rows(database, stored) == [(job.event_id, queue_key)]
    assert rows(database, _QUEUES) == []


@on_every_database
def test_a_worker_runs_the_stored_jobs_in_order(web, new_engine, database):
    labels = [f"job {number}" for number in range(30)]
    commit(web, *(Write(label=label) for label in labels))

    with an_app(new_engine(), routers=[writing_router()]) as worker:
        assert worker.wait_until_idle(PATIENCE)

    assert notes(database) == labels
    assert rows(database, _UNQUEUED) == []
    assert rows(database, _QUEUES) == []


def move_bulk_before_small_commit(database, gap):
    """Shift the bulk's place in line, as if it had been committed that much earlier."""
    table = Base.metadata.tables["durable_delivery"]
    query = sa.select(table.c.id, table.c.due_at, table.c.claim_at).order_by(table.c.id)
    with database.begin() as connection:
        *bulk, small = connection.execute(query).all()
        shift = small.due_at - bulk[-1].due_at - gap
        for row in bulk:
            update = table.update().filter_by(id=row.id).values(claim_at=row.claim_at + shift)
            connection.execute(update)


@on_every_database
@pytest.mark.parametrize("key", [{}, {"aggregate_id": "key"}])
@pytest.mark.parametrize("seconds", [4, 6])
def test_a_small_commit_passes_a_large_one_for_five_seconds(
    web, new_engine, database, key, seconds
):
    web.subscribers.named("writer").pause()
    commit(web, *(Write(label="bulk") for _ in range(LARGE_COMMIT_SIZE)))
    commit(web, Write(label="small", **key))

    with an_app(new_engine(), routers=[writing_router()]) as worker:
        eventually(lambda: len(states(database)) > LARGE_COMMIT_SIZE)
        move_bulk_before_small_commit(database, dt.timedelta(seconds=seconds))
        worker.subscribers.named("writer").resume()
        assert worker.wait_until_idle(PATIENCE)

    assert notes(database).index("small") == (0 if seconds < 5 else LARGE_COMMIT_SIZE)


@on_every_database
def test_a_retry_that_is_not_due_holds_up_no_large_commit(new_engine, database):
    def fail_once(job):
        if job.label == "bad":
            raise ValueError("down")

    retry = Retry(attempts=2, first_delay=dt.timedelta(minutes=4))
    with an_app(new_engine(), routers=[router_with(fail_once, retry=retry)]) as app:
        commit(app, Write(label="bad"))
        eventually(lambda: states(database) == [("RETRYING", 1)])
        commit(app, *(Write(label="bulk") for _ in range(LARGE_COMMIT_SIZE)))

        eventually(lambda: len(states(database, "status = 'DONE'")) == LARGE_COMMIT_SIZE)


@on_every_database
def test_a_rollback_after_the_insert_leaves_no_delivery(web, database):
    with web.session() as session:
        enqueue(session, Write(label="lost"))
        sa.event.listen(web.engine, "commit", refuse_commit, once=True)
        with pytest.raises(RuntimeError, match="refused"):
            session.commit()

    assert states(database) == []
    assert rows(database, _OUTBOX) == []


@on_every_database
def test_a_subscriber_that_only_a_newer_worker_declares_gets_the_job(web, new_engine, database):
    commit(web, Write(label="before"))
    routers = [writing_router(), router_with(lambda _: None, "audit")]
    with an_app(new_engine(), routers=routers, roles=[]):
        commit(web, Write(label="after"))

    assert rows(database, _UNQUEUED) == [("audit",), ("writer",), ("writer",)]


@on_servers
@pytest.mark.parametrize(
    ("level", "status"), [("READ COMMITTED", "SENT"), ("REPEATABLE READ", "PENDING")]
)
def test_a_subscriber_that_is_newer_than_the_transaction_gets_the_job(
    new_engine, database, level, status
):
    routers = [writing_router(), router_with(lambda _: None, "audit")]
    engine = new_engine(isolation_level=level)
    with an_app(engine, routers=[writing_router()], roles=[]), orm.Session(engine) as session:
        assert session.scalars(sa.select(Note)).all() == []
        with an_app(new_engine(), routers=routers):
            pass
        enqueue(session, Write(label="after"))
        session.commit()
    stored = rows(database, _OUTBOX)

    with an_app(new_engine(), routers=routers) as worker:
        assert worker.wait_until_idle(PATIENCE)

    assert states(database) == [("DONE", 0), ("DONE", 0)]
    assert stored == [(status,)]


@on_servers
def test_a_serializable_commit_does_not_lock_the_subscriptions(new_engine, database):
    def lock_subscriptions(_connection):
        locked.extend(
            rows(database, "SELECT subscriber FROM durable_subscription FOR UPDATE NOWAIT")
        )

    locked = []
    engine = new_engine(isolation_level="SERIALIZABLE")
    with an_app(engine, routers=[writing_router()], roles=[]) as app:
        commit(app, Write(label="verifies the subscriptions"))
        with app.session() as session:
            enqueue(session, Write(label="trusts them"))
            sa.event.listen(session.connection(), "commit", lock_subscriptions)
            session.commit()

    assert locked == [("writer",)]


def test_a_subscriber_with_a_delay_gets_its_job_from_the_sender(new_engine, database):
    with an_app(new_engine(), routers=[router_with(print, delay=HOUR)], roles=[]) as app:
        commit(app, Write(label="later"))

    assert rows(database, _OUTBOX) == [("PENDING",)]


def test_an_application_that_is_not_running_leaves_its_jobs_to_the_sender(new_engine, database):
    app = an_app(new_engine(), routers=[writing_router()], roles=[])

    commit(app, Write(label="before"))
    with app:
        commit(app, Write(label="during"))
    commit(app, Write(label="after"))

    assert rows(database, _OUTBOX) == [("PENDING",), ("SENT",), ("PENDING",)]


def test_a_custom_store_sees_every_job(new_engine):
    class RecordingStore(SqlAlchemyOutboxStore):
        def store_in(self, connection, messages, reservation=None):
            seen.extend(message.event_type for message in messages)
            return super().store_in(connection, messages, reservation)

    seen = []
    engine = make_sqlite_safe(new_engine())
    store = RecordingStore(engine, outbox_table(Base.metadata))
    with an_app(engine, routers=[writing_router()], roles=[], store=store) as app:
        commit(app, Write(label="seen"))

    assert seen == [Write.event_type]


@pytest.mark.parametrize("event_id", ["receipt-7", "01000000-0000-7000-8000-000000000000"])
def test_a_job_with_a_chosen_id_is_still_deduplicated_after_the_purge(
    new_engine, database, event_id
):
    with an_app(new_engine(), routers=[writing_router()]) as app:
        for label in ("first", "repeated"):
            commit(app, Write(event_id=event_id, label=label))
            assert app.wait_until_idle(PATIENCE)
            with database.begin() as connection:
                connection.exec_driver_sql("DELETE FROM outbox_message")

    assert notes(database) == ["first"]


@on_every_database
def test_an_event_with_the_id_of_a_job_is_refused_with_it(web, database):
    job = Write(label="job")

    with web.session() as session:
        enqueue(session, job)
        event = Step(aggregate_id="a", event_id=job.event_id, label="event")
        web.outbox.recorder(session).record("order", "a", event)
        with pytest.raises(OutboxStoreError):
            session.commit()

    assert states(database) == []


@on_postgresql
@pytest.mark.usefixtures("web")
def test_a_writer_without_grants_on_the_deliveries_leaves_its_jobs_to_the_sender(
    new_engine, database
):
    grant = "ALL ON outbox_message, outbox_format, outbox_destination, durable_subscription, "
    with user_with(database, f"{grant} durable_timer") as url:
        engine = new_engine(url)
        with an_app(engine, routers=[writing_router()], roles=[]) as app:
            commit(app, Write(label="restricted"))
        engine.dispose()

    assert rows(database, _OUTBOX) == [("PENDING",)]


@on_postgresql
def test_a_transaction_with_another_role_leaves_its_jobs_to_the_sender(web, database):
    commit(web, Write(label="own role"))

    grant = "ALL ON outbox_message, durable_subscription"
    with user_with(database, grant) as url, web.session() as session, session.begin():
        session.execute(sa.text(f"SET LOCAL ROLE {sa.make_url(url).username}"))
        enqueue(session, Write(label="other role"))

    assert rows(database, _OUTBOX) == [("SENT",), ("PENDING",)]


def test_a_stored_job_counts_as_published_only_if_it_is_committed(new_engine):
    metrics = CountingMetrics()
    with an_app(new_engine(), routers=[writing_router()], roles=[], metrics=metrics) as app:
        commit(app, Write(label="a"), Write(label="b"))
        with app.session() as session:
            enqueue(session, Write(label="rolled back"))
            sa.event.listen(session.connection(), "commit", refuse_commit)
            with pytest.raises(RuntimeError, match="refused"):
                session.commit()

    assert metrics.count("published", path=PublishPath.EAGER) == 2


@on_every_database
def test_a_running_job_has_no_queue_but_is_shown_as_running(web, new_engine, database, blocked):
    job = Write(label="blocked")
    # A job that is committed between two statements of a claim gets a queue, so it comes first.
    commit(web, job)
    settings = {"outbox.poll-interval": "1h"}
    with an_app(new_engine(), settings, routers=[router_with(blocked.handle)]) as app:
        eventually(lambda: blocked.labels)

        assert rows(database, _QUEUES) == []
        assert app.jobs.find(job.event_id).outcome == "running"
        (status,) = app.subscribers.status()
        assert [held.message_id for held in status.held] == [job.event_id]
        with pytest.raises(WaitTimeoutError, match="claimed by a worker"):
            app.wait_until_handled(job, "writer", timeout=dt.timedelta(milliseconds=50))

        blocked.released.set()
        assert app.wait_until_idle(PATIENCE)

    assert states(database) == [("DONE", 0)]


@on_every_database
def test_a_renewal_moves_the_claim_to_a_queue(new_engine, database, blocked):
    settings = {"durable.lease": "1s"}
    with an_app(new_engine(), settings, routers=[router_with(blocked.handle)]) as app:
        commit(app, Write(label="blocked"))
        eventually(lambda: rows(database, _QUEUES) == [(1,)])
        assert rows(database, _UNQUEUED) == []

        blocked.released.set()
        eventually(lambda: not rows(database, _QUEUES))

    assert blocked.labels == ["blocked"]
    assert rows(database, "SELECT status, takeovers FROM durable_delivery") == [("DONE", 0)]


@on_servers
def test_a_handler_with_a_session_runs_under_a_queue(new_engine, database, blocked):
    router = Router()

    @router.subscriber("writer")
    def write(job: Write, session: orm.Session) -> None:
        session.add(Note(label=job.label))
        session.flush()
        blocked.handle(job)

    with an_app(new_engine(), routers=[router]) as app:
        commit(app, Write(label="blocked"))
        eventually(lambda: blocked.labels)
        assert rows(database, _QUEUES) == [(1,)]
        blocked.released.set()
        assert app.wait_until_idle(PATIENCE)

    assert notes(database) == ["blocked"]


@on_every_database
def test_a_job_with_the_key_of_a_running_job_waits_for_it(new_engine, database, blocked):
    first = Write(label="blocked")
    with an_app(new_engine(), routers=[router_with(blocked.handle, concurrency=2)]) as app:
        commit(app, first)
        eventually(lambda: blocked.labels)
        commit(app, Write(aggregate_id=first.aggregate_id, label="second"))
        eventually(lambda: len(states(database)) == 2)
        commit(app, Write(label="other"))
        eventually(lambda: "other" in blocked.labels)

        blocked.released.set()
        eventually(lambda: "second" in blocked.labels)  # sooner than the end of a lease

    assert blocked.labels == ["blocked", "other", "second"]


@on_every_database
def test_a_job_with_the_key_of_a_waiting_job_stays_behind_its_failure(web, new_engine, database):
    first = Write(label="bad")
    web.subscribers.named("writer").pause()
    commit(web, first)
    commit(web, Write(aggregate_id=first.aggregate_id, label="second"))

    with an_app(new_engine(), routers=[writing_router()]) as worker:
        eventually(lambda: len(states(database)) == 2)
        worker.subscribers.named("writer").resume()
        assert worker.wait_until_idle(PATIENCE)

    assert states(database) == [("FAILED", 1), ("PENDING", 0)]


@on_every_database
def test_a_job_does_not_overtake_an_unsent_job_that_was_given_its_key(web, new_engine, database):
    owner = Write(label="second")
    commit(web, Write(aggregate_id=owner.aggregate_id, label="first"))
    commit(web, owner)
    commit(web, Write(label="other"))
    assert rows(database, _OUTBOX) == [("PENDING",), ("PENDING",), ("SENT",)]

    with an_app(new_engine(), routers=[writing_router()]) as worker:
        assert worker.wait_until_idle(PATIENCE)

    assert [label for label in notes(database) if label != "other"] == ["first", "second"]


@on_every_database
def test_a_failed_job_is_retried_from_a_queue(new_engine, database):
    def fail(_job):
        raise ValueError("down")

    retry = Retry(attempts=2, first_delay=HOUR)
    with an_app(new_engine(), routers=[router_with(fail, retry=retry)]) as app:
        commit(app, Write(label="a"))
        eventually(lambda: states(database) == [("RETRYING", 1)])

    assert rows(database, _QUEUES) == [(0,)]
    assert rows(database, _UNQUEUED) == []


@on_every_database
def test_a_waiting_job_can_be_cancelled(web, database):
    job = Write(label="unwanted")
    commit(web, job, Write(label="wanted"))

    web.jobs.cancel([job.event_id], by="operator", reason="not needed")

    assert sorted(states(database)) == [("PENDING", 0), ("SKIPPED", 0)]
    assert rows(database, _UNQUEUED) == [("writer",)]
    assert rows(database, _QUEUES) == []


@on_every_database
@pytest.mark.parametrize("keys", [["key", None], [None, "key"]])
def test_the_older_of_a_job_with_a_key_and_one_without_runs_first(web, new_engine, database, keys):
    web.subscribers.named("writer").pause()
    with an_app(new_engine(), routers=[writing_router()]) as worker:
        for count, key in enumerate(keys, 1):
            arguments = {} if key is None else {"aggregate_id": key}
            commit(web, Write(label=str(count), **arguments))
            eventually(lambda count=count: len(states(database)) == count)
        worker.subscribers.named("writer").resume()
        assert worker.wait_until_idle(PATIENCE)

    assert notes(database) == ["1", "2"]
