"""Replaces an application's threads and its broker connection for the duration of a test."""

import asyncio
import contextlib
import datetime as dt
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd.ports import OutboxMode
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.runtime.lifecycle import Lifecycle
from pragmatic_ddd_app.wiring.notifier import Senders
from pragmatic_ddd_pytest.rows import RecordedRows, has_begun_in_sqlite
from pragmatic_ddd_sqlalchemy.connections.engine import database_of


@attrs.define(eq=False)
class ManualLifecycle(Lifecycle):
    """Starts no thread and contacts no broker. It only notes the event loop."""

    rows: RecordedRows
    check_subscribers: Callable[[], object]
    deliver_all: Callable[[], bool]

    @property
    def is_running(self) -> bool:
        return self.has_open_blocks

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop on which the application was started, until its shutdown."""
        return self._loop if self.is_running else None

    async def off_loop(self, function: Callable[[], None]) -> None:
        function()

    async def dispose_engine(self) -> None:
        if not self.rows.holds_connection:
            await super().dispose_engine()

    def _launch(self, roles: frozenset[str], loop: asyncio.AbstractEventLoop | None) -> None:
        del roles, loop
        self.check_subscribers()

    def _wait(self, timeout: dt.timedelta) -> bool:
        del timeout
        return self.deliver_all()


def check_can_pause(lifecycle: Lifecycle, connection: sa.Connection) -> None:
    """Raise ``RuntimeError`` if stopping the threads would wait for the connection's lock."""
    has_threads = lifecycle.is_running and not isinstance(lifecycle, ManualLifecycle)
    is_same = database_of(connection.engine.url) == database_of(lifecycle.wiring.engine.url)
    if has_threads and is_same and has_begun_in_sqlite(connection):
        raise RuntimeError(
            "the running application cannot pause while the connection holds SQLite's write lock: "
            "create the tester first, then begin the transaction and call outbox.join(connection)"
        )


@contextlib.contextmanager
def replacing_lifecycle(app: Application[Any], lifecycle: Lifecycle) -> Iterator[None]:
    """Pause the application if it is running. Afterwards, it waits for ``restart``."""
    own = app._lifecycle  # noqa: SLF001
    was_running = own.has_open_blocks
    if was_running:
        own.hand_over(lifecycle)
    app.outbox.attach(app.engine)  # another application may have been created since
    notifier = lifecycle.wiring.notifier
    senders = notifier.senders
    mode = app.store.mode
    app._lifecycle = lifecycle  # noqa: SLF001
    notifier.senders = Senders()
    if mode is OutboxMode.CDC:  # no connector confirms a test's rows
        app.store.mode = OutboxMode.SWITCHING
    try:
        yield
    finally:
        if was_running:
            lifecycle.hand_over(own)
        else:
            app.shutdown()
        app._lifecycle = own  # noqa: SLF001
        notifier.senders = senders
        app.store.mode = mode


def restart(lifecycle: Lifecycle) -> None:
    """Start a paused application again, unless the test's teardown has dropped its tables."""
    try:
        lifecycle.resume()
    except OutboxSchemaError as error:
        message = (
            "the application stays paused: to run no threads between tests, start it inside "
            f"`with OutboxTester(app):`. It cannot restart: {error}"
        )
        warnings.warn(message, RuntimeWarning, stacklevel=1)
