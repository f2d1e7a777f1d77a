"""Concurrency, several processes, rolling deploys and shutdown."""

import asyncio
import contextlib
import datetime as dt
import itertools
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.application.durable import monitor
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import MessageContext, Retry
from pragmatic_ddd_app.doctor import mismatch_log
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    TABLES,
    Echo,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    publish,
    record,
    rows,
)
from tests.support.waiting import eventually


def _driver(database, driver, *marks):
    service = [] if database == "sqlite" else [pytest.mark.service(database)]
    return pytest.param(database, driver, marks=[*service, *marks], id=driver)


@on_every_database
def test_competing_workers_handle_each_aggregate_in_order(database, new_engine):
    apps = [an_app(new_engine(), {"durable.poll-interval": "20ms"}) for _ in range(2)]

    def ship(event: Step, session: Session, context: MessageContext):
        session.add(Note(label=event.label))
        assert context.attempt > 1 or not event.label.endswith("3")

    for app in apps:
        app.subscriber("ship", concurrency=3, retry=Retry(first_delay=MILLISECOND))(ship)
    with apps[0], apps[1]:
        for number in range(10):
            publish(apps[number % 2], " ".join(f"{name}{number}" for name in "abcde"))
        eventually(lambda: len(notes(database)) >= 50)
    for name in "abcde":
        assert notes(database, name) == [f"{name}{number}" for number in range(10)]


@pytest.mark.parametrize(
    ("database", "driver"),
    [
        _driver("sqlite", "sqlite+aiosqlite"),
        _driver("postgresql", "postgresql+asyncpg"),
        _driver("mariadb", "mysql+asyncmy"),
        _driver("postgresql", "postgresql+psycopg_async", pytest.mark.slow),
        _driver("mariadb", "mysql+aiomysql", pytest.mark.slow),
    ],
    indirect=["database"],
)
def test_async_subscribers_run_as_coroutines(database, driver):
    engine = create_async_engine(database.url.set(drivername=driver))
    app = an_app(engine, middleware=[lambda _: contextlib.nullcontext()])
    names, threads, seen = "abcdefghijklmnopqrst", [], []
    together = asyncio.Barrier(len(names))

    @app.subscriber("ship", concurrency=len(names), retry=Retry(first_delay=MILLISECOND))
    async def ship(event: Step, session: AsyncSession, context: MessageContext):
        if event.label.endswith("1"):
            await asyncio.wait_for(together.wait(), 30)
            threads.extend(
                thread for thread in threading.enumerate() if thread.name == "subscriber ship"
            )
        await asyncio.wait_for(session.execute(sa.insert(Note).values(label=event.label)), 30)
        assert event.label != "a2" or context.attempt == 2

    async def is_wanted(event):
        return event.aggregate_id == "a"

    @app.subscriber("index", batch_size=10, depends_on=["ship"], condition=is_wanted)
    async def index(events: list[Step]):
        seen.extend(event.label for event in events)

    async def main():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, " ".join(f"{name}1" for name in names) + " a2 a3")
            await asyncio.to_thread(eventually, lambda: len(seen) == 3)
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)

    before = set(threading.enumerate())
    asyncio.run(main())
    assert notes(database, "a") == seen == ["a1", "a2", "a3"]
    assert len(notes(database)) == 22
    assert set(threads) <= before


@pytest.mark.parametrize(
    ("database", "driver"),
    [
        _driver("postgresql", "postgresql+psycopg2", pytest.mark.slow),
        _driver("postgresql", "postgresql+pg8000"),
    ],
    indirect=["database"],
)
def test_other_drivers_deliver_and_retry(database, new_engine, driver):
    app = an_app(new_engine(database.url.set(drivername=driver)))

    @app.subscriber("index", batch_size=5, retry=Retry(first_delay=MILLISECOND))
    def index(events: list[Step], session: Session, context: MessageContext):
        session.add_all(Note(label=event.label) for event in events)
        assert events[0].label != "a1" or context.attempt == 2

    with app:
        publish(app, "a1 a2 a3")
        eventually(lambda: notes(database) == ["a1", "a2", "a3"])


def test_an_old_process_stores_events_for_the_subscribers_of_a_new_release(new_engine):
    old, new, seen = an_app(new_engine(), events=[Step]), an_app(new_engine()), []
    old.subscriber("ship", event_type=Step)(lambda _: None)
    new.subscriber("audit", event_type=Step | Echo)(lambda event: seen.append(event.label))
    with old:
        new.start(roles="write")
        publish(old, "a1")  # before the new release's first commit, which would also register them
        assert old.wait_until_idle(PATIENCE)
        publish(new, "a2", Echo)
        new.shutdown()
        assert old.wait_until_idle(PATIENCE)
    with new:
        assert new.wait_until_idle(PATIENCE)
    assert seen == ["a1", "a2"]


def test_an_event_type_that_has_left_a_subscriber_is_reported_at_the_start(new_engine, caplog):
    for wanted in (Step | Echo, Step):
        assert "subscribers remove" not in caplog.text
        app = an_app(new_engine())
        app.subscriber("audit", event_type=wanted)(lambda _: None)
        with app:
            pass
    assert "subscribers remove audit --group shop --event-type durable.echo" in caplog.text


@on_every_database
def test_the_deliveries_of_a_former_group_prevent_the_start(database, new_engine, caplog):
    app = an_app(new_engine())
    app.subscriber("ship", event_type=Step, delay=HOUR)(lambda _: None)
    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
    with app:
        assert "subscriber ship of group" not in caplog.text
    for table in TABLES.of_subscribers:
        change(database, table, consumer_group="former")
    with pytest.raises(ConfigurationError, match="subscribers move --from-group former"):
        app.start()


def test_a_shutdown_finishes_running_handlers_and_releases_the_rest(app, database):
    started = threading.Event()

    @app.subscriber("ship", concurrency=4)
    def ship(event: Step, session: Session):
        started.set()
        eventually(lambda: app._lifecycle.runtime.durable.scheduler._buffers["ship"]._is_closed)
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1 a2 a3")
        assert started.wait(30)
    assert notes(database) == ["a1"]
    assert rows(database, "SELECT head, claim_token FROM durable_queue") == [(1, None)]


def test_a_hanging_handler_is_reported_and_keeps_no_other_aggregate(database, new_engine, caplog):
    app, resume = (
        an_app(new_engine(), {"consumer.slow-handler-threshold": "500ms"}),
        threading.Event(),
    )
    calls = itertools.count()  # any of the aggregates can come first
    app.subscriber("ship", event_type=Step)(lambda _: next(calls) == 0 or resume.wait(60))
    claimed = "SELECT count(claim_token), count(*) FROM durable_queue"
    with app, contextlib.ExitStack() as stack:
        stack.callback(resume.set)
        publish(app, "a1 b1 c1 d1")
        eventually(lambda: "has been handling event" in caplog.text)
        assert caplog.text.index("timeout=") < caplog.text.index("slow-handler-threshold")
        eventually(lambda: rows(database, claimed) == [(1, 3)])
        assert "1 slow handler" in app.health().components["subscribers"].detail


@pytest.mark.slow
def test_a_batch_ends_before_an_event_for_another_handler(app):
    batches = []

    @app.subscriber("index", batch_size=10)
    def index_steps(events: list[Step]):
        batches.append(("steps", [event.label for event in events]))

    @app.subscriber("index", batch_size=10)
    def index_echoes(events: list[Echo]):
        batches.append(("echoes", [event.label for event in events]))

    publish(app, "a1 a2")
    publish(app, "a3", Echo)
    publish(app, "a4")
    with app:
        assert app.wait_until_idle(PATIENCE)
    assert batches == [("steps", ["a1", "a2"]), ("echoes", ["a3"]), ("steps", ["a4"])]


def test_a_subscriber_that_becomes_unserved_after_the_start_is_reported(
    app, database, new_engine, caplog, monkeypatch
):
    monkeypatch.setattr(monitor, "HEARTBEAT_INTERVAL", 50 * MILLISECOND)
    monkeypatch.setattr(mismatch_log, "_INTERVAL", 50 * MILLISECOND)
    previous_release = an_app(new_engine())
    previous_release.subscriber("audit", event_type=Step)(lambda _: None)
    app.subscriber("ship", event_type=Step)(lambda _: None)
    with app:
        previous_release.start(roles=[])
        previous_release.shutdown()
        assert "subscribers remove" not in caplog.text
        change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - HOUR)
        eventually(lambda: "subscribers remove audit" in caplog.text)
        by_heartbeat = "SELECT subscriber FROM durable_subscription ORDER BY served_at DESC, 1"
        eventually(lambda: rows(database, by_heartbeat) == [("ship",), ("audit",)])
