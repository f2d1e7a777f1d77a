"""Runs ``async def`` subscribers as tasks, and keeps handlers from exhausting the pool."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import TypeVar

import sqlalchemy as sa
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.application.threads import ReusedThreads, Task
from pragmatic_ddd_sqlalchemy.connections.pools import capacity_of

T = TypeVar("T")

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

    def start(self, name: str, work: Callable[[], None]) -> None:
        def create() -> None:
            task = asyncio.create_task(greenlet_spawn(work), name=name)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._loop().call_soon_threadsafe(create)

    def blocking(self, function: Callable[[], T]) -> T:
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
            async with self._free_threads:
                self._threads.start(Task("durable-blocking", run))
                await ended.wait()

        await_only(wait())
        return future.result()

    def close(self) -> None:
        self._threads.end()


class ConnectionSlots:
    """Makes handlers wait for a connection here, where no timeout applies.

    A third of the pool is left to the rest of the application. One subscriber cannot take all of
    the remainder, so that its hanging handlers do not stop the others.
    """

    def __init__(self, engine: sa.Engine, concurrency: Mapping[str, int]) -> None:
        self._engine, self._concurrency = engine, concurrency
        self._capacity, wanted = capacity_of(engine), sum(concurrency.values())
        self._limit = max(1, wanted if self._capacity is None else self._capacity * 2 // 3)
        if engine.dialect.name == "sqlite":
            self._limit = 1
        share = max(self._limit - len(concurrency) + 1, self._limit // 2, 1)
        kind = asyncio.Semaphore if engine.dialect.is_async else _FairSemaphore
        self._all = kind(self._limit)
        self._own = {name: kind(share) for name in concurrency}

    def problem(self) -> tuple[str, str] | None:
        """Return a warning and its fix, if the pool limits the concurrency."""
        wanted = sum(self._concurrency.values())
        if self._engine.dialect.name == "sqlite":
            if wanted == len(self._concurrency):
                return None
            return (
                "SQLite has one writer, so concurrent handlers use their sessions one at a time",
                "make slow calls before the first query, or use a database server",
            )
        if wanted <= self._limit:
            return None
        return (
            (
                f"durable subscribers may run {wanted} handlers with a session, but the pool of "
                f"{self._capacity} connection(s) lets {self._limit} use theirs at a time"
            ),
            f"raise pool_size + max_overflow to {-(-wanted * 3 // 2)}, or lower the concurrency",
        )

    @contextlib.contextmanager
    def slot(self, subscriber: str) -> Iterator[None]:
        """Wait until a subscriber may use a connection."""
        with _holding(self._own[subscriber]), _holding(self._all):
            yield


class _FairSemaphore:
    """Keeps a busy subscriber from taking its slot back before a waiting one has woken up."""

    def __init__(self, value: int) -> None:
        self._turn, self._free = threading.Lock(), threading.Semaphore(value)

    def acquire(self) -> None:
        with self._turn:
            self._free.acquire()

    def release(self) -> None:
        self._free.release()


@contextlib.contextmanager
def _holding(semaphore: asyncio.Semaphore | _FairSemaphore) -> Iterator[None]:
    if isinstance(semaphore, asyncio.Semaphore):
        await_only(semaphore.acquire())
    else:
        semaphore.acquire()
    try:
        yield
    finally:
        semaphore.release()
