"""The default timeout repeats nothing, and a call that outlasts a timeout blocks its aggregate."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.late_calls import LateCalls
from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.connections.outages import Outages
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    on_postgresql,
    pass_time,
    publish,
    record,
    rows,
    states,
)
from tests.support.waiting import eventually

AT_ONCE = Retry(first_delay=MILLISECOND)


@pytest.fixture
def calls():
    return []


@pytest.fixture
def hang_once(calls, time_out, wake):
    """A handler whose first call times out, and then runs until ``wake``."""

    def handle(event: Step, session: orm.Session):
        calls.append(event.label)
        session.execute(sa.insert(Note).values(label=event.label))
        if event.label == "a2" and calls.count("a2") == 1:
            time_out()
            wake.wait(PATIENCE.total_seconds())

    return handle


def held(app):
    (status,) = app.subscribers.status()
    return [(aggregate.aggregate_id, aggregate.has_timed_out) for aggregate in status.held]


@pytest.mark.parametrize(
    ("setting", "option", "expected"),
    [
        (None, None, HOUR / 2),
        ("", None, HOUR / 2),
        (None, False, None),
        ("1h", False, None),
        ("off", None, None),
        ("off", HOUR, HOUR),
    ],
)
def test_the_option_overrides_the_setting(new_engine, calls, setting, option, expected):
    app = an_app(new_engine(), {} if setting is None else {"durable.handler-timeout": setting})

    @app.subscriber("pdf", timeout=option)
    def render(event: Step):
        calls.append(current_call.get().clock.timeout)

    with app:
        publish(app, "a1")
        eventually(lambda: calls == [expected])


@on_every_database
@pytest.mark.parametrize(
    ("repair", "expected"), [("replay", ["a1", "a2", "a3"]), ("skip", ["a1", "a3"])]
)
def test_the_repair_of_its_dead_letter_waits_for_the_thread(
    repair, expected, *, app, database, hang_once, calls, wake
):
    app.subscriber("pdf", retry=AT_ONCE)(hang_once)

    with app:
        publish(app, "a1 a2 a3")
        eventually(lambda: states(database) == [("DONE", 0), ("FAILED", 1), ("PENDING", 0)])
        ((event_id, error),) = rows(
            database, "SELECT message_id, last_error FROM durable_delivery WHERE status = 'FAILED'"
        )
        assert "default timeout" in error
        if repair == "replay":
            assert app.subscribers.named("pdf").replay([event_id]) == 1
        else:
            assert app.subscribers.named("pdf").skip([event_id], by="test", reason="done") == 1
        publish(app, "b1")
        assert app.wait_until_idle(PATIENCE)
        assert calls == ["a1", "a2", "b1"]
        assert held(app) == [("a", True)]

        wake.set()
        eventually(lambda: notes(database, "a") == expected)


def test_no_process_retries_the_event_before_its_thread_ends_even_after_a_shutdown(
    new_engine, database, hang_once, calls, wake
):
    settings = {"durable.handler-timeout": "30min", "durable.poll-interval": "20ms"}
    first = an_app(new_engine(), settings)
    second = an_app(new_engine(), settings)
    for app in (first, second):
        app.subscriber("pdf", retry=AT_ONCE)(hang_once)

    with first:
        publish(first, "a2")
        eventually(lambda: states(database) == [("RETRYING", 1)])
    with second:
        publish(second, "b1")
        assert second.wait_until_idle(PATIENCE)
        assert calls == ["a2", "b1"]

        wake.set()
        eventually(lambda: states(database) == [("DONE", 1), ("DONE", 0)])


@on_postgresql
def test_an_outage_after_the_timeout_is_not_reported_as_its_cause(
    app, database, hang_once, wake, *, monkeypatch, caplog
):
    app.subscriber("pdf", retry=AT_ONCE, timeout=HOUR)(hang_once)

    with app:
        publish(app, "a2")
        eventually(lambda: states(database) == [("RETRYING", 1)])
        monkeypatch.setattr(Outages, "occurred_within", lambda *_: True)
        wake.set()
        eventually(lambda: states(database) == [("DONE", 1)])

    assert "without using that attempt" not in caplog.text


@on_every_database
def test_it_stays_a_dead_letter_after_its_process_has_ended(
    app, database, hang_once, calls, monkeypatch
):
    monkeypatch.setattr(LateCalls, "start", lambda _: None)  # as if the process had exited
    app.subscriber("pdf")(hang_once)
    with app:
        publish(app, "a2")
        eventually(lambda: states(database) == [("FAILED", 1)])

    pass_time(database)
    with app:
        eventually(lambda: not held(app))

    assert calls == ["a2"]
    assert rows(database, "SELECT status, takeovers FROM durable_delivery") == [("FAILED", 0)]


@pytest.mark.parametrize("is_async", [False, True])
def test_each_event_of_a_batch_becomes_a_dead_letter(
    is_async, *, app, database, calls, time_out, wake
):
    def send(events: list[Step]):
        calls.append(len(events))
        time_out()
        wake.wait(PATIENCE.total_seconds())

    async def send_async(events: list[Step]):
        calls.append(len(events))
        time_out()
        await asyncio.Event().wait()

    app.subscriber("mail", batch_size=3)(send_async if is_async else send)
    with app:
        app.subscribers.named("mail").pause()
        publish(app, "a1 a2 b1")
        eventually(lambda: len(states(database)) == 3)
    app.subscribers.named("mail").resume()
    with app:
        eventually(lambda: states(database) == [("FAILED", 1)] * 3)
        wake.set()
        eventually(lambda: not held(app))

    assert calls == [3]
    assert states(database) == [("FAILED", 1)] * 3


@pytest.mark.slow
def test_a_call_that_blocks_the_loop_becomes_a_dead_letter_and_fails_liveness(
    app, database, time_out, wake
):
    @app.subscriber("pdf")
    async def render(event: Step):
        time_out()
        wake.wait(PATIENCE.total_seconds())

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("FAILED", 1)])
        eventually(lambda: not app.health().is_live)
        wake.set()
        eventually(lambda: app.health().is_live and not held(app))

    assert states(database) == [("FAILED", 1)]


def test_a_task_that_ignores_its_cancellation_keeps_its_aggregate(database, time_out, wake):
    app = an_app(create_async_engine(database.url.set(drivername="sqlite+aiosqlite")))

    @app.subscriber("pdf")
    async def render(event: Step, session: AsyncSession):
        await session.execute(sa.insert(Note).values(label=event.label))
        time_out()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.to_thread(wake.wait, PATIENCE.total_seconds())

    async def run():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, lambda: held(app) == [("a", True)])
            wake.set()
            await asyncio.to_thread(eventually, lambda: not held(app))

    asyncio.run(run())

    assert (states(database), notes(database)) == ([("FAILED", 1)], [])
