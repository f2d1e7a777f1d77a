"""The error of a timeout shows where the handler is."""

import asyncio
import contextlib
import traceback

from pragmatic_ddd.application.durable.call_stacks import CallStack


def test_a_thread_is_located_at_its_innermost_line_in_the_handlers_package():
    stack = CallStack()

    def ask_carrier():
        return stack.capture()

    def ship():
        stack.follow_thread(ship)
        stack.follow_result("not a coroutine")
        return ask_carrier()

    location, frames = ship()

    assert "in ask_carrier (" in location
    assert "ship" in [frame.name for frame in traceback.extract_tb(frames)]


def test_a_coroutine_is_located_at_what_it_awaits():
    async def ask_carrier():
        await asyncio.sleep(0)

    async def ship():
        await ask_carrier()

    stack = CallStack()
    with contextlib.closing(ship()) as coroutine:
        stack.follow_thread(ship)
        stack.follow_result(coroutine)
        coroutine.send(None)

        location, frames = stack.capture()

    assert "in ask_carrier (" in location
    assert [frame.name for frame in traceback.extract_tb(frames)][:2] == ["ship", "ask_carrier"]


def test_a_call_that_has_not_started_has_no_location():
    assert CallStack().capture() == ("", None)
