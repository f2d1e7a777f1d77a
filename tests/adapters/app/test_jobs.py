"""Enqueuing, scheduling and cancelling jobs."""

import asyncio
import contextlib
import datetime as dt
import uuid

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Job, MessageContext, Retry, Router, cancel_job, enqueue, record_event
from pragmatic_ddd_app.catalogue.model import catalogue_of
from pragmatic_ddd_pytest import OutboxTester
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    TABLES,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    rows,
)
from tests.support.waiting import eventually

_ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}


class Write(Job, name="durable.write"):
    label: str


def writing_router():
    """Return a subscriber that writes a note, and fails for the label ``bad``."""
    router = Router()

    @router.subscriber("writer", retry=Retry(attempts=1))
    def write(job: Write, session: orm.Session) -> None:
        session.add(Note(label=job.label))
        if job.label == "bad":
            enqueue(session, Write(label="follow-up"))
            raise ValueError("invalid label")

    return router


@pytest.fixture
def app(new_engine):
    return an_app(new_engine(), routers=[writing_router()])


def commit(app, *jobs, **schedule):
    with app.session() as session, session.begin():
        for job in jobs:
            enqueue(session, job, **schedule)


@on_every_database
def test_only_committed_jobs_run(app, database):
    with app, orm.Session(app.engine) as session:
        enqueue(session, Write(label="rolled back"))
        session.rollback()
        savepoint = session.begin_nested()
        enqueue(session, Write(label="in a savepoint"))
        savepoint.rollback()
        enqueue(session, job := Write(label="committed"))
        session.commit()
        app.wait_until_handled(job, "writer", timeout=PATIENCE)
        assert app.wait_until_idle(PATIENCE)

    assert notes(database) == ["committed"]


def test_a_dead_letter_blocks_only_the_jobs_with_its_key(app, database):
    with OutboxTester(app) as outbox:
        commit(app, Write(label="bad"), Write(label="no key"))
        commit(app, Write(aggregate_id=7, label="bad"), Write(aggregate_id=7, label="same key"))
        outbox.deliver(raise_errors=False)

    assert notes(database) == ["no key"]


@on_every_database
def test_a_scheduled_job_replaces_the_waiting_one_and_can_be_cancelled(app, database):
    cancelled = uuid.uuid4()
    commit(app, Write(aggregate_id="page", label="replaced"), after=HOUR)
    commit(app, Write(aggregate_id="page", label="latest"), at=dt.datetime.now(dt.UTC) + HOUR)
    commit(app, Write(aggregate_id=cancelled, label="cancelled"), after=HOUR)
    commit(app, Write(label="no key"), Write(label="no key"), after=HOUR)
    with app.unit_of_work() as work:
        cancel_job(work, Write, cancelled)
        cancel_job(work, Write, "never enqueued")
        work.commit()
    assert rows(database, "SELECT count(*) FROM outbox_message") == [(0,)]

    past = dt.datetime.now(dt.UTC) - HOUR
    change(database, TABLES.timers, due_at=past, fire_at=past)
    with app:
        assert app.wait_until_idle(PATIENCE)

    assert sorted(notes(database)) == ["latest", "no key", "no key"]


def test_a_handler_can_enqueue_a_copy_of_its_job(new_engine, database):
    router = Router()

    @router.subscriber("writer", retry=Retry(attempts=1))
    def write(job: Write, session: orm.Session) -> None:
        session.add(Note(label=job.label))
        if len(job.label) < 3:
            enqueue(session, attrs.evolve(job, label=job.label + "x"))

    app = an_app(new_engine(), routers=[router])
    with OutboxTester(app) as outbox:
        commit(app, Write(label="x"))
        outbox.deliver()

    assert notes(database) == ["x", "xx", "xxx"]


def test_a_batch_handler_can_enqueue_copies_of_its_jobs(new_engine):
    router = Router()
    batches = []

    @router.subscriber("writer", batch_size=10, retry=Retry(attempts=1))
    def write(jobs: list[Write], session: orm.Session) -> None:
        batches.append(sorted(job.label for job in jobs))
        for job in jobs:
            if job.label != "copy":
                enqueue(session, attrs.evolve(job, label="copy"))

    app = an_app(new_engine(), routers=[router])
    with OutboxTester(app) as outbox:  # it stores both jobs before the handler runs
        commit(app, Write(label="a"), Write(label="b"))
        outbox.deliver()

    assert batches == [["a", "b"], ["copy", "copy"]]


@on_every_database
def test_async_sessions_and_handlers_enqueue_without_await(database):
    router = Router()

    @router.subscriber("writer")
    async def write(job: Write, session: AsyncSession) -> None:
        session.add(Note(label=job.label))
        if job.label == "first":
            enqueue(session, Write(label="second"))

    async def main():
        name = database.dialect.name
        engine = create_async_engine(database.url.set(drivername=f"{name}+{_ASYNC_DRIVERS[name]}"))
        app = an_app(engine, routers=[router])
        async with AsyncSession(engine) as session:  # before the start, so it registers
            enqueue(session, Write(label="first"))
            enqueue(session, Write(aggregate_id=1, label="cancelled"), after=dt.timedelta())
            cancel_job(session, Write, 1)
            await session.commit()
        async with app.lifespan():
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)

    asyncio.run(main())

    assert notes(database) == ["first", "second"]


def test_a_scoped_session_is_accepted(app, database):
    sessions = orm.scoped_session(orm.sessionmaker(app.engine))
    enqueue(sessions, Write(label="scoped"))
    sessions.commit()
    sessions.remove()

    stored = rows(database, "SELECT aggregate_type, event_type FROM outbox_message")
    assert stored == [("durable.write", "durable.write")]


def test_a_session_without_an_outbox_is_rejected(new_engine):
    with orm.Session(new_engine()) as session, pytest.raises(UnitOfWorkError, match="no outbox"):
        enqueue(session, Write(label="lost"))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda session: enqueue(session, Write), "instance of a Job subclass"),
        (lambda session: enqueue(session, Step(aggregate_id=1, label="")), "got Step"),
        (lambda session: enqueue(session.bind, Write(label="")), "expected a session"),
        (lambda session: enqueue(session, Write(label=""), after=30), "must be a timedelta"),
        (lambda session: cancel_job(session, Write(label=""), "key"), "got a Write"),
        (lambda session: cancel_job(session, Job, "key"), "with a name"),
        (lambda session: cancel_job(session, Write, None), "key must be"),
    ],
)
def test_invalid_arguments_are_rejected(app, call, message):
    with app.session() as session, pytest.raises(TypeError, match=message):
        call(session)


def test_the_catalogue_does_not_list_a_job_as_published():
    app = an_app(sa.create_engine("sqlite://"), events=[Step], routers=[writing_router()])

    published = {event.name: event.is_published for event in catalogue_of(app).events}

    assert published == {"durable.step": True, "durable.write": False}


def test_a_job_that_is_enqueued_after_the_last_commit_is_reported(app):
    session = app.session()
    session.commit()
    enqueue(session, Write(label="late"))

    with pytest.raises(UnitOfWorkError, match=r"job durable\.write was discarded"):
        session.close()


@pytest.mark.parametrize("ending", ["commit", "rollback", "exception"])
def test_a_job_whose_transaction_ends_on_purpose_is_not_reported(app, caplog, ending):
    with contextlib.suppress(KeyError), app.session() as session:
        enqueue(session, Write(label="a1"))
        if ending == "exception":
            raise KeyError
        getattr(session, ending)()

    assert "discarded" not in caplog.text


def test_record_event_refers_a_job_to_enqueue(app):
    with app.session() as session, pytest.raises(TypeError, match="pass it to enqueue"):
        record_event(session, Note(id=1), Write(label="a1"))


def test_headers_reach_the_handler_and_take_precedence_over_all_others(new_engine):
    router = Router()
    received = {}

    @router.subscriber("writer")
    def write(job: Write, context: MessageContext, session: orm.Session) -> None:
        received[job.label] = context.headers["tenant"], context.headers.get("kind")
        if job.label == "given":
            enqueue(session, attrs.evolve(job, label="inherited"))
            enqueue(session, attrs.evolve(job, label="repeated"), headers={"kind": "repeat"})

    app = an_app(
        new_engine(), routers=[router], headers=lambda: {"tenant": "default"}, propagate=["kind"]
    )
    with app:
        commit(app, Write(label="given"), headers={"tenant": "acme", "kind": "import"})
        commit(app, Write(label="scheduled"), after=MILLISECOND, headers={"tenant": "bakery"})
        eventually(lambda: len(received) == 4)

    assert received == {
        "given": ("acme", "import"),
        "inherited": ("default", "import"),
        "repeated": ("default", "repeat"),
        "scheduled": ("bakery", None),
    }


@pytest.mark.parametrize(
    ("headers", "error", "message"),
    [
        ("tenant", TypeError, "headers must be a mapping, such as"),
        ({"": "acme"}, ValueError, "a name must be printable text"),
        ({7: "acme"}, ValueError, "a name must be printable text"),
        ({"tenant": 7}, TypeError, r"must be a string, got int: pass str\(...\)"),
        ({"tenant": None}, TypeError, "got NoneType: omit a header that has no value$"),
        ({"tenant": b"acme"}, TypeError, "got bytes: decode it$"),
        ({"tenant": "two\nlines"}, ValueError, r"printable text of at most 4096 .* U\+000A$"),
        ({"previousplace": "1.0"}, ValueError, "remove 'previousplace'"),
        ({"saga-timer": "timeout"}, ValueError, "remove 'saga-timer'"),
        ({"saga-early-event": "{}"}, ValueError, "remove 'saga-early-event'"),
        ({"original-event-id": "e-1"}, ValueError, "remove 'original-event-id'"),
    ],
)
def test_invalid_headers_are_rejected_by_enqueue(app, headers, error, message):
    with app.session() as session, pytest.raises(error, match=message):
        enqueue(session, Write(label=""), headers=headers)


@pytest.mark.parametrize("result", ["acme", None])
def test_a_headers_function_must_return_a_mapping(new_engine, result):
    app = an_app(new_engine(), routers=[writing_router()], headers=lambda: result, roles=[])

    with pytest.raises(TypeError, match="the headers function must return a mapping, such as"):
        commit(app, Write(label=""))


def test_the_default_key_is_valid_for_the_longest_event_id():
    assert Write(event_id="e-1", label="").aggregate_id == "no-key:e-1"
    assert Write(event_id="e" * 200, label="").aggregate_id.startswith("no-key:")
