"""The application's event loop, for connectors and credential callbacks that work only there.

A store normally uses an async driver on a loop of its own. Cloud IAM clients, however, belong to
the loop that created them, so the store moves as little as it can to the application's loop:

- An async ``password`` callback of asyncpg runs there. The connection does not.
- A ``creator`` or ``async_creator`` returns connections of that loop, so all calls run there. They
  do so until the engine is seen to connect without one, which SQLAlchemy does not expose.
- Anything else, such as a ``do_connect`` listener, moves all calls once it fails on another loop.

No call waits for a loop that has stopped, or that is itself waiting for the application's shutdown.
"""

import asyncio
import contextlib
import os
import re
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.backends.selection import is_embedded
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await, running_loop

# The messages of asyncio, aiohttp and the Cloud SQL connector.
_WRONG_LOOP = re.compile(r"(different|event) loop|inside a task", re.IGNORECASE)

# Set during a store call, unless waiting for the application's loop would deadlock.
callback_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("loop", default=None)


@attrs.define(eq=False)
class ApplicationLoop:
    """An engine's event loop, and what is known about how the engine connects. Thread-safe.

    Attributes:
        has_no_creator: Whether the engine is known to connect through its dialect.
        has_failed_elsewhere: Whether connecting has failed because it ran on another loop.
    """

    has_no_creator: bool
    has_failed_elsewhere: bool = attrs.field(default=False, init=False)
    _loop: asyncio.AbstractEventLoop | None = attrs.field(default=None, init=False)
    _process_id: int = attrs.field(default=0, init=False)
    _is_blocked: bool = attrs.field(default=False, init=False)

    @property
    def is_required(self) -> bool:
        """Whether whole calls must run on it."""
        return self.has_failed_elsewhere or not self.has_no_creator

    def set_to_running_loop(self) -> None:
        """Take the caller's loop as the application's."""
        self._loop, self._process_id = asyncio.get_running_loop(), os.getpid()

    @contextlib.contextmanager
    def waiting_for_threads(self) -> Iterator[None]:
        """Keep store calls off the loop during a block that runs on it and waits for them."""
        if self._loop is None or running_loop() is not self._loop:
            yield
            return
        self._is_blocked = True
        try:
            yield
        finally:
            self._is_blocked = False

    def available(self) -> asyncio.AbstractEventLoop | None:
        """Return the loop if it is running, and the caller can wait without blocking it."""
        loop = self._loop
        if loop is None or self._process_id != os.getpid() or not loop.is_running():
            return None
        is_blocked = self._is_blocked or (running_loop() is loop and not can_await())
        return None if is_blocked else loop

    def wrong_loop_error(self, error: Exception) -> OutboxStoreError:
        """Return the error for a call that needed another loop than the one it ran on."""
        if self._loop is not None and running_loop() is self._loop:
            remedy = "this call blocks that loop, so make it with asyncio.to_thread()"
        elif self._is_blocked:
            remedy = "shutdown() blocks that loop, so call it with asyncio.to_thread()"
        else:
            remedy = (
                "create the connector on the loop that runs `async with app`; without an "
                "Application, call store.use_running_loop() there; on the command line, pass "
                "--database instead of --app"
            )
        is_translated = isinstance(error, OutboxStoreError)  # its message names the class
        reason = str(error) if is_translated else f"{type(error).__name__}: {error}"
        return OutboxStoreError(
            "the engine's async_creator, password callback or do_connect listener belongs to an "
            f"event loop that the outbox store cannot use: {remedy} ({reason})"
        )


_by_dialect: WeakKeyDictionary[sa.Dialect, ApplicationLoop] = WeakKeyDictionary()


def application_loop_of(engine: sa.Engine) -> ApplicationLoop:
    """Return the record that all stores, pools and views of an engine share."""
    dialect = engine.dialect
    if dialect not in _by_dialect:
        # aiosqlite runs each connection in a thread, so it works from any loop.
        _by_dialect.setdefault(dialect, ApplicationLoop(has_no_creator=is_embedded(dialect)))
    return _by_dialect[dialect]


def is_wrong_loop(error: BaseException) -> bool:
    """Return whether an object was used on another event loop than its own."""
    # A translated error has the original's class among its bases.
    names_loop = any("Loop" in base.__name__ for base in type(error).__mro__)
    is_candidate = isinstance(error, RuntimeError) or names_loop
    return is_candidate and _WRONG_LOOP.search(str(error)) is not None


def on_application_loop(callback: Callable[[], object]) -> Callable[[], object]:
    """Wrap a callback so that, in a store call, its coroutine runs on the application's loop."""

    def call() -> object:
        result, loop = callback(), callback_loop.get()
        if loop is None or loop is running_loop() or not asyncio.iscoroutine(result):
            return result
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(result, loop))

    return call
