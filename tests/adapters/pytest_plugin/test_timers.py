"""The ``outbox_tester`` fixture with scheduled events, recurring events and sagas."""

import asyncio
import contextlib
import datetime as dt
import select
import socket

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import SagaCorrelationError
from pragmatic_ddd_app import RetryLater
from pragmatic_ddd_pytest import assert_events
from pragmatic_ddd_sqlalchemy import durable_tables
from tests.adapters.pytest_plugin.library import (
    Base,
    Due,
    Fined,
    Overdue,
    Recall,
    Returned,
    an_app,
    lend,
)
from tests.support.databases import EVERY_DATABASE, own_database

MINUTE, INSTANT = dt.timedelta(minutes=1), dt.timedelta(microseconds=1)


@pytest.fixture
def database():
    return "sqlite"


@pytest.fixture
def app(database, tmp_path):
    with own_database(database, tmp_path) as url:
        app = an_app(sa.create_engine(url))
        Base.metadata.create_all(app.engine)
        yield app
        app.engine.dispose()


@pytest.fixture
def broker():
    """The URL of a broker that must not be contacted."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"redis://127.0.0.1:{server.getsockname()[1]}"
        assert not select.select([server], [], [], 0)[0]


@pytest.fixture
def outbox(app, outbox_tester):
    with contextlib.closing(outbox_tester(app)) as outbox:
        yield outbox


@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.parametrize("rolls_back", [False, True])
def test_timers_delays_and_retries_run_in_time_order(app, rolls_back, outbox_tester):
    calls = []
    app.saga(Recall)
    lend(app, "before", after=INSTANT)

    @app.subscriber("mail", delay=MINUTE)
    def mail(event: Due | Fined):
        calls.append((type(event), event.aggregate_id, round((outbox.now - start) / MINUTE)))
        if len(calls) == 1:
            raise RetryLater(15 * MINUTE)

    with app.engine.connect() as connection, contextlib.closing(outbox_tester(app)) as outbox:
        if rolls_back:
            connection.begin()
            outbox.join(connection)
        start = outbox.now
        lend(app, "b", at=dt.datetime.now(dt.UTC) + 45 * MINUTE)
        lend(app, "a", after=30 * MINUTE)
        assert outbox.advance(30 * MINUTE - INSTANT) == []
        assert_events(outbox.scheduled(), [Due(aggregate_id="a"), Due(aggregate_id="b")])
        outbox.advance(20 * MINUTE)
        assert_events(outbox.scheduled(), [Overdue(aggregate_id="b")])

    assert calls == [(Due, "a", 31), (Fined, "a", 41), (Due, "b", 46), (Due, "a", 46)]
    lend(app, "after", after=INSTANT)
    with app.engine.connect() as connection:
        tables = durable_tables(Base.metadata)
        rows = [row for table in tables for row in connection.execute(table.select())]
    assert [
        (row.outbox, row.due_at.replace(tzinfo=row.due_at.tzinfo or dt.UTC) < outbox.now)
        for row in rows
    ] == [(app.store.table.name, True)] * 2


def test_an_absolute_time_is_reached_without_subscribers_or_the_broker(app, broker, outbox_tester):
    app = an_app(app.engine, broker=broker, topic="loans")
    outbox = outbox_tester(app)
    fixed = outbox.now.replace(microsecond=0) + 50 * MINUTE
    lend(app, "past", at=outbox.now - MINUTE)
    lend(app, "real", at=dt.datetime.now(dt.UTC) + 30 * MINUTE)
    lend(app, "test", at=outbox.now + 40 * MINUTE)
    lend(app, "fixed", at=fixed)

    assert_events(outbox.deliver(), [Due(aggregate_id="past")])
    assert outbox.advance(29 * MINUTE) == []
    assert_events(outbox.advance(MINUTE), [Due(aggregate_id="real")])
    for name, at in {"test": outbox.now + 10 * MINUTE, "fixed": fixed}.items():
        assert outbox.advance(at - outbox.now - INSTANT) == []
        assert_events(outbox.advance(INSTANT), [Due(aggregate_id=name)])


def test_equal_absolute_times_fire_together_and_the_end_of_a_day_stays_exact(app, outbox):
    soon = dt.datetime.now(dt.UTC) + 30 * MINUTE
    end = dt.datetime.combine(soon.date() + dt.timedelta(days=1), dt.time.max, dt.UTC)
    for name, at in {"a": soon, "b": soon, "end": end}.items():
        lend(app, name, at=at)

    with app.engine.connect() as connection:
        times = connection.scalars(sa.select(durable_tables(Base.metadata).timers.c.fire_at))
        assert len(set(times)) == 2
    fired = outbox.advance(end - outbox.now - INSTANT)
    assert {event.aggregate_id for event in fired} == {"a", "b"}
    assert_events(outbox.advance(INSTANT), [Due(aggregate_id="end")])


def test_every_tick_fires_and_waits_for_the_end_of_an_outage(app, outbox):
    app.recurring("audit", "0 * * * *", timezone="UTC", event=Fined)
    hour = outbox.now.replace(minute=0, second=0, microsecond=0)

    with outbox.outage():
        assert outbox.advance(180 * MINUTE) == []

    assert [(event.occurred_at - hour) / MINUTE for event in outbox.deliver()] == [60, 120, 180]


def test_an_early_event_expires(app, outbox):
    app.saga(Recall)
    outbox.deliver(Returned(aggregate_id="a"))
    outbox.advance(60 * MINUTE - INSTANT)

    with pytest.raises(SagaCorrelationError, match="has not started"):
        outbox.advance(INSTANT)

    assert_events([letter.event for letter in outbox.dead_letters], [Returned(aggregate_id="a")])


@pytest.mark.parametrize("change", [{"payload": "{"}, {"event_type": "renamed"}])
def test_a_timer_that_cannot_fire_fails_the_test(app, outbox, change):
    lend(app, after=MINUTE)
    with app.engine.begin() as connection:
        connection.execute(durable_tables(Base.metadata).timers.update().values(change))

    with pytest.raises(RuntimeError, match=r"timer 'due' of tester\.loan 'a' cannot fire"):
        outbox.advance(MINUTE, raise_errors=False)


def test_a_cycle_of_due_timers_is_reported(app, outbox, monkeypatch):
    monkeypatch.setattr("pragmatic_ddd_pytest.durable._MAX_FIRINGS", 3)
    app.subscriber("again", event_type=Due)(lambda event: lend(app, event.event_id, at=outbox.now))

    with pytest.raises(RuntimeError, match="at one instant"):
        outbox.deliver(Due(aggregate_id="a"))


def test_an_async_saga_with_a_broker_times_out(app, broker, outbox_tester):
    engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
    async_app = an_app(engine, broker=broker, topic="loans", group="library")
    async_app.saga(Recall)
    outbox = outbox_tester(async_app)

    async def scenario():
        try:
            await outbox.deliver_async(Due(aggregate_id="a"))
            assert_events(await outbox.scheduled_async(), [Overdue(aggregate_id="a")])
            assert_events(await outbox.advance_async(10 * MINUTE), [Fined(aggregate_id="a")])
        finally:
            await engine.dispose()

    asyncio.run(scenario())
