"""Calls between threads and event loops.

SQLAlchemy runs synchronous code on an async driver in a greenlet, which yields to the event loop
whenever the driver waits. Such code must wait through the functions here, or it blocks the loop.
"""

import asyncio
import concurrent.futures
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import sqlalchemy as sa
from sqlalchemy.util import concurrency

_POLL_SECONDS = 0.5
_CLOSE_TIMEOUT_SECONDS = 1.0


def can_await() -> bool:
    """Return whether SQLAlchemy runs the caller on an event loop, as in ``run_sync``."""
    return "greenlet" in sys.modules and concurrency.in_greenlet()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that this thread is running, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def sleep(seconds: float) -> None:
    """Sleep without blocking the event loop that SQLAlchemy may be running the caller on."""
    if can_await():
        concurrency.await_only(asyncio.sleep(seconds))
    else:
        time.sleep(seconds)


def call_on[T](
    loop: asyncio.AbstractEventLoop,
    coroutine: Coroutine[Any, Any, T],
    cancel_if: Callable[[], bool] = lambda: False,
) -> T:
    """Run a coroutine as a task of an event loop, with the caller's context variables.

    A waiting thread polls ``cancel_if``, and stops waiting once that returns true.

    Raises:
        RuntimeError: The loop was closed before the coroutine had finished.
        concurrent.futures.CancelledError: The coroutine was cancelled.
    """
    # This is much cheaper. But an eager task factory would start the coroutine in this greenlet.
    if can_await() and running_loop() is loop and loop.get_task_factory() is None:
        return concurrency.await_only(loop.create_task(coroutine))
    try:
        future = asyncio.run_coroutine_threadsafe(coroutine, loop)
    except RuntimeError:
        coroutine.close()
        raise
    if can_await():
        return concurrency.await_only(asyncio.wrap_future(future))
    while not concurrent.futures.wait([future], _POLL_SECONDS).done:
        if cancel_if() and future.cancel():
            break
        if loop.is_closed() and not future.done():
            raise RuntimeError("the event loop was closed during the call")
    return future.result()


async def uninterrupted[T](awaitable: Awaitable[T]) -> T:
    """Await something to its end, and only then raise any cancellation that came meanwhile."""
    task = asyncio.ensure_future(awaitable)
    cancellation = None
    while not task.done():  # an anyio cancel scope cancels every await
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from (None if task.cancelled() else task.exception())
    return task.result()


async def close_connections(pool: sa.Pool) -> None:
    """Close an async driver's pooled connections, abandoning any whose server does not respond."""
    while True:  # each timeout removes one connection
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT_SECONDS):
                await concurrency.greenlet_spawn(pool.dispose)
                return
