"""Runs the event loop of a worker, which a handler must not be able to end."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from pragmatic_ddd.application.events.handler_errors import is_from_signal

T = TypeVar("T")


def run_main(coroutine: Coroutine[Any, Any, T]) -> T:
    """Like ``asyncio.run``, but ``sys.exit()`` in another task fails only that task."""
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        task = loop.create_task(coroutine)
        while not task.done():
            try:
                loop.run_until_complete(task)
            except (SystemExit, KeyboardInterrupt) as error:
                if task.done() or is_from_signal(error):
                    raise
        return task.result()
