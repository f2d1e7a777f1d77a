"""Runs the event loop of a worker, which a handler must not be able to end."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from pragmatic_ddd.application.events.handler_errors import is_from_signal
from pragmatic_ddd.application.threads import start_thread

T = TypeVar("T")

_CLOSE_SECONDS = 2.0


def run_main(coroutine: Coroutine[Any, Any, T], may_hang: Callable[[], bool] = lambda: False) -> T:
    """Like ``asyncio.run``, but ``sys.exit()`` in another task fails only that task.

    Closing the loop waits for its cancelled tasks and its executor's threads. If ``may_hang``
    returns true by then, that continues in the background after a short time.
    """
    runner = asyncio.Runner()
    try:
        loop = runner.get_loop()
        task = loop.create_task(coroutine)
        while not task.done():
            try:
                loop.run_until_complete(task)
            except (SystemExit, KeyboardInterrupt) as error:
                if task.done() or is_from_signal(error):
                    raise
        return task.result()
    finally:
        if may_hang():
            start_thread("close-loop", lambda: _close_in_thread(runner)).join(_CLOSE_SECONDS)
        else:
            runner.close()


def _close_in_thread(runner: asyncio.Runner) -> None:
    with contextlib.suppress(ValueError):  # only the main thread can remove signal handlers
        runner.close()
