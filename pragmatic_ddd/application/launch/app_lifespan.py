"""Enters the lifespan of an ``--app`` whose factory is async or returns a context manager.

As in an ASGI server, the code after ``yield`` runs even if the command fails.
"""

import asyncio
import concurrent.futures
import contextlib
import inspect
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TypeGuard

from pragmatic_ddd.application.launch.app_loading import APPLICATION_METHOD, app_error, user_code
from pragmatic_ddd.application.launch.main_loop import run_main
from pragmatic_ddd.application.outbox import OutboxRelay

AsyncLifespan = Awaitable[object] | AbstractAsyncContextManager[object]

_LOOP_METHOD = "_on_running_loop"  # of a pragmatic_ddd_app.Application
_START_FAILURE = "the start-up code raised"


def needs_loop(result: object) -> TypeGuard[AsyncLifespan]:
    """Return whether a factory's result provides its application only on an event loop."""
    is_async = isinstance(result, Awaitable | AbstractAsyncContextManager)
    return is_async and not _is_application(result)


@contextlib.contextmanager
def entered(text: str, result: object) -> Iterator[object]:
    """Yield what a factory's result provides. An async lifespan runs in another thread.

    Args:
        text: The value of ``--app``, for errors.
        result: The result of ``import_application``.

    Raises:
        ConfigurationError: The start-up code failed, or has started the application.
    """
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        decorator = "contextmanager" if inspect.isgenerator(result) else "asynccontextmanager"
        raise app_error(text, f"the factory yields: decorate it with @contextlib.{decorator}")
    stack = contextlib.ExitStack()
    try:
        with contextlib.redirect_stdout(sys.stderr):  # standard output is for the command's result
            if needs_loop(result):
                result = stack.enter_context(_entered_in_thread(text, result))
            elif isinstance(result, AbstractContextManager) and not _is_application(result):
                with user_code(text, _START_FAILURE):
                    result = stack.enter_context(result)
                _check_not_started(text, result)
        yield result
    finally:
        with contextlib.redirect_stdout(sys.stderr):
            stack.close()


@contextlib.asynccontextmanager
async def entered_async(text: str, lifespan: AsyncLifespan) -> AsyncIterator[object]:
    """Like ``entered``, on the caller's event loop, which also runs the async handlers."""
    clean_up = contextlib.AsyncExitStack()
    # The loop's connections are closed last, because the clean-up may use the engine.
    async with contextlib.AsyncExitStack() as connections:
        try:
            with user_code(text, _START_FAILURE):
                if isinstance(lifespan, AbstractAsyncContextManager):
                    application = await clean_up.enter_async_context(lifespan)
                else:
                    application = await lifespan
            _check_not_started(text, application)
            if on_running_loop := getattr(application, _LOOP_METHOD, None):
                await connections.enter_async_context(on_running_loop())
            yield application
        finally:
            await clean_up.aclose()


@contextlib.contextmanager
def _entered_in_thread(text: str, lifespan: AsyncLifespan) -> Iterator[object]:
    ready = concurrent.futures.Future[object]()
    stop = concurrent.futures.Future[None]()
    ended = concurrent.futures.Future[None]()

    async def hold() -> None:  # in one task, which a task group in the lifespan requires
        async with entered_async(text, lifespan) as application:
            ready.set_result(application)
            await asyncio.shield(asyncio.wrap_future(stop))

    def run() -> None:
        try:
            ended.set_result(run_main(hold()))
        except BaseException as error:  # noqa: BLE001  # the command's thread raises it
            (ended if ready.done() else ready).set_exception(error)

    # A daemon, so that Ctrl-C can end a start-up that hangs.
    threading.Thread(target=run, name="lifespan", daemon=True).start()
    application = ready.result()
    try:
        yield application
    finally:
        stop.set_result(None)
        ended.result()


def _is_application(result: object) -> bool:
    """These are context managers too, but entering one would start it."""
    return hasattr(result, APPLICATION_METHOD) or isinstance(result, OutboxRelay)


def _check_not_started(text: str, application: object) -> None:
    if getattr(application, "is_running", False):
        raise app_error(
            text,
            "the start-up code has started the application, so every command would run jobs: "
            "remove `with app`, app.start() and app.lifespan() from it",
        )
