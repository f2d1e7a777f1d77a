"""A handler that blocks the event loop or the whole process is named, and fails no other."""

import asyncio
import ctypes
import datetime as dt
import threading
import time

import pytest

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.handler_caller import HandlerCaller
from pragmatic_ddd_app import Retry
from tests.support.durable.service import (
    HOUR,
    Echo,
    Step,
    an_app,
    publish,
    rows,
    states,
)
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)


def detail(app):
    return app.health().components["subscribers"].detail


def test_a_blocked_loop_is_named_and_gets_no_more_events(app, database, wake, caplog):
    @app.subscriber("render")
    async def render(event: Step):
        wake.wait(30)

    @app.subscriber("notify")
    async def notify(event: Echo):
        pass

    handled = []
    app.subscriber("audit", event_type=Echo)(handled.append)
    with app:
        publish(app, "a1")
        eventually(lambda: "subscriber 'render' has blocked the event loop" in caplog.text)
        publish(app, "b1", Echo)
        eventually(lambda: handled)
        claimed = rows(database, "SELECT claimed FROM durable_queue WHERE subscriber = 'notify'")
        is_live = app.health().is_live
        blockage = detail(app)
        wake.set()
        eventually(lambda: states(database) == [("DONE", 0)] * 3)
        assert "blocked" not in detail(app)
    assert (claimed, is_live) == ([(0,)], True)
    assert "blocked by subscriber 'render'" in blockage
    assert "wake.wait(30)" in caplog.text


def test_the_clock_of_a_neighbour_stops(app, database, wake):
    neighbours = []
    has_rendered = asyncio.Event()

    @app.subscriber("notify", timeout=HOUR, retry=ONCE)
    async def notify(event: Echo):
        neighbours.append(current_call.get())
        await has_rendered.wait()

    @app.subscriber("render")
    async def render(event: Step):
        wake.wait(30)
        has_rendered.set()

    with app:
        publish(app, "b1", Echo)
        eventually(lambda: neighbours)
        publish(app, "a1")
        eventually(lambda: "blocked" in detail(app))
        (call,) = neighbours
        readings = {call.clock.remaining_seconds() for _ in range(100)}
        wake.set()
        eventually(lambda: states(database) == [("DONE", 0)] * 2)
    assert len(readings) == 1
    assert call.clock.remaining_seconds() < readings.pop()


def test_a_call_that_waits_to_start_uses_none_of_its_timeout(app, database, wake, monkeypatch):
    new_call = HandlerCaller.new_call
    calls = []

    def block_the_loop_before_the_call_starts(caller):
        asyncio.get_running_loop().call_soon(wake.wait, 30)
        calls.append(new_call(caller))
        return calls[-1]

    monkeypatch.setattr(HandlerCaller, "new_call", block_the_loop_before_the_call_starts)

    @app.subscriber("notify", timeout=HOUR, retry=ONCE)
    async def notify(event: Echo):
        pass

    with app:
        publish(app, "b1", Echo)
        eventually(lambda: "blocked" in detail(app))
        (call,) = calls
        readings = {call.clock.remaining_seconds() for _ in range(100)}
        wake.set()
        eventually(lambda: states(database) == [("DONE", 0)])
    assert len(readings) == 1


@pytest.mark.parametrize("is_in_child_task", [pytest.param(False, marks=pytest.mark.slow), True])
def test_liveness_fails_beyond_the_timeout(app, wake, is_in_child_task):
    async def block():
        wake.wait(30)

    @app.subscriber("render", timeout=dt.timedelta(seconds=2), retry=ONCE)
    async def render(event: Step):
        await (asyncio.create_task(block()) if is_in_child_task else block())

    with app:
        publish(app, "a1")
        eventually(lambda: not app.health().is_live)
        wake.set()
        eventually(lambda: app.health().is_live)


def test_a_restart_counts_as_a_crash_only_of_the_overdue_call(new_engine, database, wake, time_out):
    app = an_app(new_engine(), {"durable.shutdown-timeout": "0s"})
    is_notifying = threading.Event()

    @app.subscriber("notify")
    async def notify(event: Echo):
        is_notifying.set()
        await asyncio.to_thread(wake.wait, 30)

    @app.subscriber("render", timeout=HOUR)
    async def render(event: Step):
        time_out()
        wake.wait(30)

    app.start()
    publish(app, "b1", Echo)
    assert is_notifying.wait(30)
    publish(app, "a1")
    eventually(lambda: not app.health().is_live)
    stopping = threading.Thread(target=app.shutdown)
    stopping.start()
    query = "SELECT subscriber FROM durable_queue WHERE claim_token LIKE 'shutdown-%'"
    eventually(lambda: rows(database, query))
    excused = rows(database, query)
    wake.set()
    stopping.join(30)
    eventually(lambda: not app._lifecycle.runtime.durable.scheduler.late_calls.exist)
    assert excused == [("notify",)]


def test_a_shutdown_does_not_excuse_a_call_that_blocks_the_loop(
    new_engine, database, wake, time_out
):
    app = an_app(new_engine(), {"durable.shutdown-timeout": "0s"})
    calls = []

    @app.subscriber("render", timeout=HOUR, retry=ONCE)
    async def render(event: Step):
        calls.append(current_call.get())
        wake.wait(30)

    app.start()
    publish(app, "a1")
    eventually(lambda: calls)
    late_calls = app._lifecycle.runtime.durable.scheduler.late_calls
    stopping = threading.Thread(target=app.shutdown)
    stopping.start()
    eventually(lambda: late_calls.exist)
    time_out(calls[0])
    eventually(lambda: calls[0].is_abandoned)
    wake.set()
    stopping.join(30)
    eventually(lambda: not late_calls.exist)
    assert states(database) == [("FAILED", 1)]


def test_a_stall_of_the_process_does_not_use_up_a_timeout(app, database):
    is_notifying = threading.Event()
    has_solved = threading.Event()
    postponed_seconds = []

    @app.subscriber("notify", timeout=HOUR)
    def notify(event: Echo):
        call = current_call.get()
        before = call.clock.remaining_seconds() + time.monotonic()
        is_notifying.set()
        has_solved.wait(30)
        postponed_seconds.append(call.clock.remaining_seconds() + time.monotonic() - before)

    @app.subscriber("solve")
    def solve(event: Step):
        is_notifying.wait(30)
        ctypes.PyDLL(None).usleep(1_500_000)  # it keeps the GIL
        has_solved.set()

    with app:
        publish(app, "b1", Echo)
        publish(app, "a1")
        eventually(lambda: states(database) == [("DONE", 0)] * 2)
    assert postponed_seconds[0] > 1
