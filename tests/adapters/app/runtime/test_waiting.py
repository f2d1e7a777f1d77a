"""``wait_until_handled`` and ``committed_events``."""

import asyncio
import datetime as dt
import threading
import time

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import (
    EventNotHandledError,
    OutboxSchemaError,
    OutboxStoreError,
    SubscriptionError,
    UnitOfWorkError,
    WaitTimeoutError,
)
from pragmatic_ddd_app import Retry
from pragmatic_ddd_app.runtime import waiting
from pragmatic_ddd_sqlalchemy.operations import event_progress
from pragmatic_ddd_sqlalchemy.operations.event_progress import EventProgress
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Echo,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    record,
)
from tests.support.durable.workflow import (
    Begun,
    Moved,
    Noticed,
    a_saga_app,
    logs,
    make_due,
    send,
)

NO_TIME = dt.timedelta()
ONCE = Retry(attempts=1)


@pytest.fixture(autouse=True)
def _allow_slow_polls(monkeypatch):
    monkeypatch.setattr(waiting, "_LAST_POLL_SECONDS", PATIENCE.total_seconds())


@pytest.fixture
def app(app, database):  # pytest 8 can parametrize only what the overriding fixture names
    yield app
    app.shutdown()
    app.store.close()


def add_note(event: Step, session: orm.Session):
    if event.label.endswith("!"):
        raise ValueError("out of ink")
    session.add(Note(label=event.label))


def ignore(event: Step): ...


def commit(app, labels, kind=Step):
    with app.session() as session, session.begin():
        record(app, session, labels, kind)
    return app.committed_events(session)


def handle_all(app, **selection):
    app.start(**selection)
    assert app.wait_until_idle(PATIENCE)
    app.shutdown()


def timeout_reason(app, events, subscriber="notes"):
    with pytest.raises(WaitTimeoutError) as raised:
        app.wait_until_handled(events, subscriber, timeout=NO_TIME)
    return raised.value.reason


def failure_reason(app, events, subscriber="notes", timeout=NO_TIME):
    with pytest.raises(EventNotHandledError) as raised:
        app.wait_until_handled(events, subscriber, timeout=timeout)
    assert not raised.value.retryable
    return raised.value.reason


def test_a_process_that_does_not_consume_reads_its_writes(app, database, new_engine):
    worker = an_app(new_engine())
    for process in (app, worker):
        process.subscriber("notes", condition=lambda event: event.label != "a2")(add_note)
    app.start(roles="write")
    events = commit(app, "a1 a2 a3") + commit(app, "a4", Echo)
    assert "no relay has published it" in timeout_reason(app, events)

    with worker:
        app.wait_until_handled(events, "notes", timeout=PATIENCE)
        assert notes(database) == ["a1", "a3"]


@pytest.mark.parametrize(
    ("database", "driver"),
    [
        ("sqlite", "sqlite+aiosqlite"),
        pytest.param(
            "postgresql",
            "postgresql+asyncpg",
            marks=[pytest.mark.service("postgresql"), pytest.mark.slow],
        ),
    ],
    indirect=["database"],
)
def test_many_coroutines_share_one_query_and_survive_a_cancellation(database, driver, monkeypatch):
    url = database.url.set(drivername=driver)
    app = an_app(create_async_engine(url, pool_size=2))
    all_are_polled = threading.Event()
    handled = EventProgress.handled

    def spy(progress, connection, events):
        if len(events) == 50:
            all_are_polled.set()
        return handled(progress, connection, events)

    monkeypatch.setattr(EventProgress, "handled", spy)
    monkeypatch.setattr(event_progress, "_KEYS_PER_STATEMENT", 20)

    @app.subscriber("notes", batch_size=50)
    async def add_notes(events: list[Step], session: AsyncSession):
        assert await asyncio.to_thread(all_are_polled.wait, PATIENCE.total_seconds())
        session.add_all(Note(label=event.label) for event in events)

    async def main():
        async with app.lifespan(), app.unit_of_work() as work:
            record(app, work.session, " ".join(f"a{number}" for number in range(50)))
            await work.commit()
            events = app.committed_events(work)
            cancelled, *waits = (
                asyncio.create_task(app.wait_until_handled_async(event, "notes", timeout=PATIENCE))
                for event in [events[0], *events]
            )
            await asyncio.sleep(0)
            cancelled.cancel()
            await asyncio.gather(*waits)
            assert len(notes(database)) == 50
            with pytest.raises(RuntimeError, match="wait_until_handled_async"):
                app.wait_until_handled(events, "notes")

    asyncio.run(main())


@on_every_database
def test_a_dead_letter_fails_the_events_that_it_blocks(app):
    app.subscriber("notes", retry=ONCE)(add_note)
    app.subscriber("mail", depends_on=["notes"])(ignore)
    app.subscriber("audit")(ignore)
    before, dead, behind, unrelated = commit(app, "a1 a2! a3 b1")
    handle_all(app)
    unsent = commit(app, "c1")

    deadline = time.monotonic() + PATIENCE.total_seconds()
    reason = failure_reason(app, [*unsent, dead], timeout=PATIENCE)
    assert time.monotonic() < deadline
    assert reason == "it is a dead letter (ValueError: out of ink)"
    assert f"earlier event {dead.event_id}" in failure_reason(app, behind)
    assert "'notes' must handle it first" in failure_reason(app, behind, "mail")
    app.wait_until_handled([before, unrelated], "notes", timeout=NO_TIME)
    app.wait_until_handled(dead, "audit", timeout=NO_TIME)

    app.subscribers.named("notes").skip([dead.event_id], by="ann", reason="a test order")
    assert "a test order" in failure_reason(app, dead)
    assert timeout_reason(app, dead, "mail").startswith("it is not claimed")


@on_every_database
def test_a_failed_outbox_row_fails_only_later_events_of_its_aggregate(app, database):
    app.subscriber("notes")(add_note)
    before, dead, behind, unrelated, other_type = commit(app, "a1 a2 a3 b1 a4")
    outbox = app.store.table
    change(database, outbox, outbox.c.message_id == other_type.event_id, aggregate_type="parcel")
    is_dead = outbox.c.message_id == dead.event_id
    change(database, outbox, is_dead, failures=1, last_error="too large")
    assert "could not be published yet (too large)" in timeout_reason(app, behind)

    change(database, outbox, is_dead, status="FAILED")
    assert failure_reason(app, dead) == "it is a dead letter in the outbox (too large)"
    assert f"earlier event {dead.event_id}" in failure_reason(app, behind)
    assert "no relay" in timeout_reason(app, [before, unrelated, other_type])

    app.store.skip([dead.event_id], by="ann", reason="a test order")
    assert "skipped in the outbox" in failure_reason(app, dead)


def test_a_timeout_names_a_retry_a_delay_or_a_pause(app, database):
    app.subscriber("notes", retry=Retry(first_delay=HOUR))(add_note)
    app.subscriber("later", delay=HOUR)(ignore)
    app.subscriber("mail", depends_on=["notes"])(ignore)
    events = commit(app, "a1!")
    handle_all(app)

    assert "out of ink" in timeout_reason(app, events)
    assert timeout_reason(app, events, "later").startswith("it is delayed")
    change(database, TABLES.queues, claim_token="worker")
    assert "claimed by a worker" in timeout_reason(app, events)
    change(database, TABLES.subscriptions, probe_at=dt.datetime.now(dt.UTC))
    assert "pause_on" in timeout_reason(app, events)
    app.subscribers.named("notes").pause()
    assert timeout_reason(app, events) == "the subscriber is paused"


def test_a_wait_covers_the_load_of_a_read_model(new_engine, tmp_path):
    metadata = sa.MetaData()
    table = Note.__table__.to_metadata(metadata)
    app = an_app(new_engine(f"sqlite:///{tmp_path}/history.db"), metadata=metadata, archive=True)
    metadata.create_all(app.engine)
    events = commit(app, "a1")
    handle_all(app)
    app.read_model("notes", tables=[table])(add_note)
    metadata.create_all(app.engine)
    app.start(roles="write")
    assert "to load its past events" in timeout_reason(app, events)
    app.shutdown()

    with app:
        app.wait_until_handled(events, "notes", timeout=PATIENCE)
        assert notes(app.engine) == ["a1"]


def test_a_subscriber_of_another_group_does_not_count(app, database):
    app.subscriber("notes")(add_note)
    events = commit(app, "a1")
    handle_all(app)
    change(database, TABLES.deliveries, consumer_group="other")
    assert "before the subscriber existed" in timeout_reason(app, events)


def test_a_superseded_event_waits_for_its_successor(app):
    app.subscriber("notes", latest_only=True, retry=ONCE)(add_note)
    app.subscriber("audit")(ignore)
    first = commit(app, "a1!")
    handle_all(app)
    (second,) = commit(app, "a2!")
    handle_all(app, subscribers="audit")
    assert "is a dead letter" in timeout_reason(app, second)  # the next claim skips it

    with app:
        failure_reason(app, second, timeout=PATIENCE)
        assert f"{second.event_id} has superseded it" in failure_reason(app, first)
        app.wait_until_handled(commit(app, "a3"), "notes", timeout=PATIENCE)
        app.wait_until_handled(first, "notes", timeout=NO_TIME)


@on_every_database
def test_an_early_event_is_handled_once_its_saga_has_started(new_engine, database):
    app = a_saga_app(new_engine())
    early = send(app, Moved, "early")
    dropped = send(app, Noticed, "dropped")
    handle_all(app)
    reason = timeout_reason(app, early, "durable.trip")
    assert reason.endswith("the saga has not started for the key 'k'")
    app.wait_until_handled(dropped, "durable.trip", timeout=NO_TIME)

    start = threading.Timer(0.1, send, [app, Begun, "start"])
    with app:
        start.start()
        app.wait_until_handled(early, "durable.trip", timeout=PATIENCE)
        assert logs(database) == {"k": "start early"}
        start.join()


def test_an_early_event_that_has_become_a_dead_letter_fails_the_wait(new_engine, database):
    app = a_saga_app(new_engine())
    early = send(app, Moved, "early")
    without_key = send(app, Moved, "invalid", key=None, source="b")
    handle_all(app)
    make_due(database)

    with app:
        reason = failure_reason(app, early, "durable.trip", timeout=PATIENCE)
        assert "has not started within durable.saga-start-timeout" in reason
        assert "correlation key" in failure_reason(app, without_key, "durable.trip")


def test_an_unknown_event_fails_unless_a_broker_may_bring_it(app, new_engine):
    broker = {"broker": "redis://127.0.0.1:63799", "topic": "t", "group": "shop"}  # not contacted
    publisher = an_app(new_engine(), **broker)
    consumer = an_app(new_engine(), **broker)
    app.subscriber("notes")(add_note)
    publisher.subscriber("notes")(add_note)
    consumer.subscriber("notes", topic="other")(add_note)
    event = Step(aggregate_id="a", label="a1")

    assert "uncommitted, rolled back" in failure_reason(app, event)
    assert "uncommitted, rolled back" in failure_reason(publisher, event)
    assert "another service" in timeout_reason(consumer, event)
    publisher.shutdown()
    consumer.shutdown()


@pytest.mark.parametrize(
    ("error", "reason_of"),
    [(OutboxStoreError("broken"), timeout_reason), (OutboxSchemaError(["broken"]), failure_reason)],
)
def test_a_database_error_becomes_the_reason(app, monkeypatch, error, reason_of):
    def fail(*_):
        raise error

    app.subscriber("notes")(add_note)
    monkeypatch.setattr(EventProgress, "handled", fail)
    assert "broken" in reason_of(app, commit(app, "a1"))


def test_the_timeout_holds_while_the_database_hangs(app, monkeypatch):
    app.subscriber("notes")(add_note)
    events = commit(app, "a1")
    responds = threading.Event()
    monkeypatch.setattr(waiting, "_LAST_POLL_SECONDS", 0.02)
    monkeypatch.setattr(EventProgress, "obstacles", lambda *_: responds.wait(30) and {})
    assert timeout_reason(app, events) == "the database has not responded"
    with pytest.raises(WaitTimeoutError, match="has not responded"):
        asyncio.run(app.wait_until_handled_async(events, "notes", timeout=NO_TIME))
    responds.set()


def test_a_shutdown_ends_the_waits(app):
    app.subscriber("notes")(add_note)
    events = commit(app, "a1")

    async def main():
        async with app.lifespan(roles="write"):
            wait = asyncio.create_task(
                app.wait_until_handled_async(events, "notes", timeout=PATIENCE)
            )
            await asyncio.sleep(0)
        await wait

    with pytest.raises(WaitTimeoutError, match="shut down"):
        asyncio.run(main())


def test_a_handler_cannot_wait(app):
    @app.subscriber("notes", retry=ONCE)
    def blocking(event: Step):
        app.wait_until_handled(event, "notes")

    @app.subscriber("mail", retry=ONCE)
    async def awaiting(event: Step):
        await app.wait_until_handled_async(event, "mail")

    events = commit(app, "a1")
    handle_all(app)
    for name in ("notes", "mail"):
        assert "a handler cannot wait" in failure_reason(app, events, name)


def test_invalid_calls_are_rejected(app, new_engine):
    app.subscriber("notes")(add_note)
    for events in (app.session(), app.unit_of_work(), ["an id"], Step, None):
        with pytest.raises(TypeError, match="committed_events"):
            app.wait_until_handled(events, "notes")
    with pytest.raises(SubscriptionError, match="it has notes"):
        app.wait_until_handled([], "note")
    with pytest.raises(TypeError, match="timeout"):
        app.wait_until_handled([], "notes", timeout=5)
    with pytest.raises(ValueError, match="timeout"):
        app.wait_until_handled([], "notes", timeout=-HOUR)
    with pytest.raises(TypeError, match="a session or a unit of work"):
        app.committed_events(app.engine)


def test_committed_events_are_those_of_the_latest_commit(app):
    scoped = orm.scoped_session(orm.sessionmaker(app.engine))
    with scoped() as session:
        with session.begin_nested():
            record(app, session, "a1")
        with pytest.raises(UnitOfWorkError, match="has not committed"):
            app.committed_events(session)
        with session.begin_nested() as savepoint:
            record(app, session, "a2")
            savepoint.rollback()
        session.commit()

        record(app, session, "a3")
        with pytest.raises(UnitOfWorkError, match="uncommitted events"):
            app.committed_events(session)
        session.rollback()
        session.execute(sa.select(Note))
        assert [event.label for event in app.committed_events(scoped)] == ["a1"]
        session.commit()
        assert app.committed_events(session) == []
