"""Runs the event loop of a worker, which a handler must not be able to end."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from pragmatic_ddd.application.background.loop_factory import new_event_loop
from pragmatic_ddd.application.events.handler_errors import is_from_signal

_CLOSE_SECONDS = 2.0


def run_main[T](
    coroutine: Coroutine[Any, Any, T], may_hang: Callable[[], bool] = lambda: False
) -> T:
    """Like ``asyncio.run``, but ``sys.exit()`` in another task fails only that task.

    Closing the loop waits for its cancelled tasks and its executor's threads. If ``may_hang``
    returns true by then, it waits only briefly for the tasks, and not for the threads.
    """
    runner = asyncio.Runner(loop_factory=new_event_loop)
    try:
        loop = runner.get_loop()
        asyncio.set_event_loop(loop)  # a runner with a factory leaves that to its caller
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
            _close_without_waiting(runner.get_loop())
        else:
            runner.close()
        asyncio.set_event_loop(None)


def _close_without_waiting(loop: asyncio.AbstractEventLoop) -> None:
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    try:
        if tasks:
            loop.run_until_complete(asyncio.wait(tasks, timeout=_CLOSE_SECONDS))
    finally:
        loop.close()
