"""A handler that exceeds its timeout fails, frees what it holds, and commits nothing."""

import asyncio
import contextlib
import datetime as dt
from concurrent.futures import ThreadPoolExecutor
from traceback import format_tb

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.errors import HandlerTimeoutError, SubscriptionError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_local import CountingMetrics
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    publish,
    rows,
    states,
)
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)
ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}
SLOW_QUERIES = {
    "postgresql": "SELECT pg_sleep(60)",
    "mysql": "SELECT SLEEP(60)",
    "sqlite": """WITH RECURSIVE numbers (n) AS (
        SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT 10000000
    ) SELECT count(*) FROM numbers""",
}


def has_abandoned_handler(app):
    return "abandoned" in str(app.health().as_dict())


@on_every_database
@pytest.mark.parametrize("hangs", ["before its session", "with locks", "in a query"])
def test_a_hung_thread_frees_its_connection_and_commits_nothing(
    new_engine, database, time_out, wake, hangs
):
    pool = {} if database.dialect.name == "sqlite" else {"pool_size": 1, "max_overflow": 0}
    app = an_app(new_engine(**pool))

    @app.subscriber("pdf", timeout=HOUR, retry=ONCE)
    def render(event: Step, session: orm.Session):
        insert = sa.insert(Note).values(label=event.label)
        if event.label == "b1" or hangs != "before its session":
            session.execute(insert.values(id=1000))
        if event.label == "b1":
            return
        time_out()
        with contextlib.suppress(Exception):
            if hangs == "in a query":
                session.execute(sa.text(SLOW_QUERIES[database.dialect.name]))
        wake.wait(PATIENCE.total_seconds())
        for step in (lambda: session.execute(insert), session.commit, session.rollback) * 2:
            with contextlib.suppress(Exception):
                step()

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("FAILED", 1)])
        publish(app, "b1")
        eventually(lambda: notes(database) == ["b1"])
        assert has_abandoned_handler(app)
        wake.set()
        eventually(lambda: not has_abandoned_handler(app))

    assert notes(database) == ["b1"]
    assert states(database) == [("FAILED", 1), ("DONE", 0)]


# Without WAL, the unread result of a handler that hangs outside a query blocks every commit.
@pytest.mark.parametrize(
    ("prepare_sqlite", "is_in_query"), [(True, False), (True, True), (False, True)]
)
def test_an_unread_result_does_not_keep_sqlite_locked(
    prepare_sqlite, is_in_query, *, new_engine, database, time_out, wake
):
    app = an_app(new_engine(), prepare_sqlite=prepare_sqlite)
    results = []

    @app.subscriber("pdf", timeout=HOUR, retry=ONCE)
    def render(event: Step, session: orm.Session):
        session.execute(sa.insert(Note).values(label=event.label))
        results.append(session.execute(sa.text("SELECT name FROM sqlite_master")))
        time_out()
        if is_in_query:
            session.execute(sa.text(SLOW_QUERIES["sqlite"]))
        wake.wait(PATIENCE.total_seconds())

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("FAILED", 1)])
        wake.set()
        eventually(lambda: not has_abandoned_handler(app))

    assert notes(database) == []


@on_every_database
@pytest.mark.parametrize("reaction", ["hangs in a query", "returns", "keeps running"])
def test_a_hung_task_is_cancelled_and_commits_nothing(database, time_out, wake, reaction):
    name = database.dialect.name
    app = an_app(create_async_engine(database.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")))

    @app.subscriber("pdf", timeout=HOUR, retry=ONCE)
    async def render(event: Step, session: AsyncSession):
        await session.execute(sa.insert(Note).values(id=1000, label=event.label))
        if event.label == "b1":
            return
        time_out()
        if reaction == "hangs in a query":
            await session.execute(sa.text(SLOW_QUERIES[name]))
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        if reaction == "keeps running":
            await asyncio.to_thread(wake.wait, PATIENCE.total_seconds())

    async def publish_and_wait(label, expected_states):
        async with app.session() as session, session.begin():
            event = Step(aggregate_id=label[0], label=label)
            app.outbox.recorder(session).record("order", label[0], event)
        await asyncio.to_thread(eventually, lambda: states(database) == expected_states)

    async def run():
        async with app.lifespan():
            await publish_and_wait("a1", [("FAILED", 1)])
            await publish_and_wait("b1", [("FAILED", 1), ("DONE", 0)])
            wake.set()
            await asyncio.to_thread(eventually, lambda: not has_abandoned_handler(app))

    asyncio.run(run())

    assert notes(database) == ["b1"]


@pytest.mark.parametrize("is_async", [False, True])
def test_the_error_shows_where_the_handler_was(app, database, time_out, wake, is_async):
    calls = []

    def call_renderer():
        calls.append(current_call.get())
        wake.wait(PATIENCE.total_seconds())

    async def await_renderer():
        calls.append(current_call.get())
        await asyncio.Event().wait()

    async def render(event):
        await await_renderer()

    handler = render if is_async else lambda _: call_renderer()
    app.subscriber("pdf", event_type=Step, timeout=HOUR, retry=ONCE)(handler)

    with app:
        publish(app, "a1")
        eventually(lambda: calls and ".wait(" in "".join(format_tb(calls[0].stack.capture()[1])))
        time_out(calls[0])
        eventually(lambda: states(database) == [("FAILED", 1)])

    ((error, traceback),) = rows(database, "SELECT last_error, traceback FROM durable_delivery")
    assert error.startswith("HandlerTimeoutError: the handler did not finish within 3600 s")
    assert f"_renderer ({__file__}:" in error
    assert ".wait(" in traceback


def test_too_many_abandoned_threads_fail_liveness(new_engine, database, time_out, wake):
    metrics = CountingMetrics()
    settings = {"durable.handler-timeout": "1h", "durable.max-abandoned-handlers": 1}
    app = an_app(new_engine(), settings, metrics=metrics)
    was_live = []

    @app.subscriber("pdf", retry=ONCE)
    def render(event: Step):
        was_live.append(app.health().is_live)
        time_out()
        wake.wait(PATIENCE.total_seconds())

    with app:
        publish(app, "a1 b1")
        eventually(lambda: states(database) == [("FAILED", 1)] * 2)
        assert was_live == [True, True]
        assert not app.health().is_live
        wake.set()
        eventually(lambda: app.health().is_live)

    assert states(database) == [("FAILED", 1)] * 2
    assert metrics.count("handler_timed_out", subscriber="pdf") == 2


@on_every_database
@pytest.mark.parametrize("labels", ["a1", "a1 a2 b1"])
def test_a_call_that_has_committed_is_not_retried(app, database, time_out, wake, labels):
    handled = []

    def hang(_session):
        time_out()
        wake.wait(PATIENCE.total_seconds())

    @app.subscriber("pdf", timeout=HOUR, batch_size=3, delay=100 * MILLISECOND)
    def render(events: list[Step], session: orm.Session):
        handled.extend(event.label for event in events)
        sa.event.listen(session, "after_commit", hang)

    with app:
        publish(app, labels)
        assert app.wait_until_idle()
        wake.set()
        eventually(lambda: len(handled) >= len(labels.split()))
        eventually(lambda: not has_abandoned_handler(app))

    assert sorted(handled) == labels.split()
    assert set(states(database)) == {("DONE", 0)}


@pytest.mark.parametrize("timeout", [dt.timedelta(), -HOUR, 30, "30s", dt.timedelta.max])
def test_an_invalid_timeout_is_rejected(app, timeout):
    with pytest.raises(SubscriptionError, match="timeout must be a positive timedelta"):
        app.subscriber("pdf", event_type=Step, timeout=timeout)(print)


def test_hung_conditions_do_not_stop_an_async_subscriber(
    app, database, time_out, wake, monkeypatch
):
    monkeypatch.setattr("pragmatic_ddd_app.handlers.concurrency._MAX_BLOCKING_THREADS", 1)

    def is_wanted(event):
        if event.label == "a1":
            time_out()
            wake.wait(PATIENCE.total_seconds())
        return True

    @app.subscriber("pdf", timeout=HOUR, retry=ONCE, condition=is_wanted)
    async def render(event: Step): ...

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("FAILED", 1)])
        publish(app, "b1")
        eventually(lambda: states(database) == [("FAILED", 1), ("DONE", 0)])
        wake.set()
        eventually(lambda: not has_abandoned_handler(app))


def test_waiting_for_a_connection_does_not_count_toward_the_timeout(engine):
    app = an_app(engine)
    readings = []

    def read_clock(*_):
        readings.extend(current_call.get().clock.remaining_seconds() for _ in range(2))

    @app.subscriber("pdf", timeout=HOUR)
    def render(event: Step, session: orm.Session):
        sa.event.listen(session, "after_begin", read_clock)

    with app:
        publish(app, "a1")
        eventually(lambda: len(readings) == 2)

    assert readings[0] == readings[1]


def test_a_split_batch_leaves_out_an_event_that_was_skipped_meanwhile(app, database):
    batches = []

    @app.subscriber("mail", batch_size=2)
    def send(events: list[Step]):
        batches.append([event.label for event in events])
        if len(events) == 2:
            app.subscribers.named("mail").skip([events[1].event_id], by="test", reason="hangs")
            raise TimeoutError

    with app:
        app.subscribers.named("mail").pause()
        publish(app, "a1 a2")
        eventually(lambda: len(states(database)) == 2)
    app.subscribers.named("mail").resume()
    with app:
        assert app.wait_until_idle()

    assert batches == [["a1", "a2"], ["a1"]]


def test_hung_threads_of_cancelled_tasks_fail_liveness_once_they_fill_the_executor(
    app, time_out, wake, monkeypatch
):
    monkeypatch.setattr("pragmatic_ddd.application.durable.supervision._EXECUTOR_SECONDS", 0)

    def hang():
        time_out()
        wake.wait(PATIENCE.total_seconds())

    @app.subscriber("pdf", timeout=HOUR, retry=ONCE)
    async def render(event: Step):
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        await asyncio.to_thread(hang)

    with app:
        publish(app, "a1")
        eventually(lambda: not app.health().is_live)
        wake.set()
        eventually(lambda: app.health().is_live)


@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_sees_the_timeout(new_engine, database, time_out, wake, is_async):
    reported = []

    @contextlib.contextmanager
    def report_errors(_context):
        try:
            yield
        except Exception as error:
            reported.append(type(error))
            raise

    def render(event: Step, session: orm.Session):
        time_out()
        wake.wait(PATIENCE.total_seconds())

    async def render_async(event: Step):
        time_out()
        await asyncio.Event().wait()

    app = an_app(new_engine(), middleware=[report_errors])
    app.subscriber("pdf", timeout=HOUR, retry=ONCE)(render_async if is_async else render)

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("FAILED", 1)])
        wake.set()
        eventually(lambda: reported)

    assert reported == [HandlerTimeoutError]
