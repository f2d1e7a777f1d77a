"""Runs ``async def`` subscribers as tasks."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
from collections.abc import Callable

from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.application.background.threads import ReusedThreads, Task
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await

_MAX_BLOCKING_THREADS = 8


class TaskWorkers:
    """Runs each worker in a greenlet on the event loop; see ``IWorkers``."""

    def __init__(self, loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        self._loop = loop
        # Not a ThreadPoolExecutor, which rejects work during a shutdown at exit.
        self._threads, self._free_threads = (
            ReusedThreads(),
            asyncio.Semaphore(_MAX_BLOCKING_THREADS),
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._awaited: dict[concurrent.futures.Future[None], asyncio.Event] = {}

    def start(self, name: str, work: Callable[[], None]) -> None:
        def create() -> None:
            task = asyncio.create_task(greenlet_spawn(work), name=name)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._loop().call_soon_threadsafe(create)

    def blocking[T](self, function: Callable[[], T]) -> T:
        if not can_await():  # a thread is finishing the attempt of an abandoned call
            return function()
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        context = contextvars.copy_context()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(context.run(function))
                except BaseException as error:  # noqa: BLE001  # raised in the worker
                    future.set_exception(error)

        async def wait() -> None:
            # Not wrap_future, which cannot pass on StopIteration.
            loop, ended = asyncio.get_running_loop(), asyncio.Event()
            future.add_done_callback(lambda _: loop.call_soon_threadsafe(ended.set))
            await self._free_threads.acquire()
            with contextlib.ExitStack() as held:
                held.callback(self._free_threads.release)
                if call := context.get(current_call):  # a hung condition must not keep its place
                    held.enter_context(
                        call.on_abandon(lambda: loop.call_soon_threadsafe(held.close))
                    )
                self._threads.start(Task("durable-blocking", run))
                await ended.wait()

        await_only(wait())
        return future.result()

    def wait(self, future: concurrent.futures.Future[None], seconds: float) -> None:
        wait_on_loop(future, seconds)

    def wait_together(self, future: concurrent.futures.Future[None]) -> None:
        is_done = self._awaited.get(future)
        if is_done is None:  # one wake-up of the loop serves all waiting workers
            loop = asyncio.get_running_loop()
            is_done = asyncio.Event()
            self._awaited[future] = is_done

            def wake(_: object) -> None:
                with contextlib.suppress(RuntimeError):  # the loop was closed with its tasks
                    loop.call_soon_threadsafe(lambda: self._awaited.pop(future).set())

            future.add_done_callback(wake)
        await_only(is_done.wait())

    def close(self) -> None:
        self._threads.end()


def wait_on_loop(future: concurrent.futures.Future[None], seconds: float) -> None:
    """Wait in a greenlet until the future is done or the time is up. It is never cancelled."""
    await_only(asyncio.wait([asyncio.wrap_future(future)], timeout=seconds))
