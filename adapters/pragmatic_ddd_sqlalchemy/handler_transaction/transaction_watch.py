"""Detects that the connection of a handler's transaction has gone silent, as after a failover.

A slow statement looks the same to the client, and a duplicate may wait for a lock as long as the
first delivery takes. So when a step is overdue, the server is asked about the session over a new
connection::

    step                                  the connection is discarded
    checkout, pre-ping, BEGIN             always
    after_begin, mark, COMMIT, ROLLBACK   unless the server is executing the statement
    handler, its flush, after_commit      only if the session no longer exists

A transaction that ends in time costs no statement and wakes no thread. SQLite is not watched,
because it has a busy timeout.

A handler is never interrupted if the server cannot be asked, or behind a pooler such as PgBouncer.
"""

import asyncio
import enum
import math
import threading
import time
from typing import Self

import attrs
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.outbox.sending.timeouts import Watch, watchdog
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.backends.selection import server_of
from pragmatic_ddd_sqlalchemy.connections.timeouts import (
    Checkout,
    InterruptibleConnections,
    SessionState,
)

_logger = get_logger(__name__)

TIMEOUT_SECONDS = 10.0


class Step(enum.Enum):
    """The steps of a handler's transaction, in order."""

    BIND = enum.auto()
    CONNECT = enum.auto()
    AFTER_BEGIN = enum.auto()
    MARK = enum.auto()
    HANDLER = enum.auto()
    COMMIT = enum.auto()
    ROLLBACK = enum.auto()


@attrs.define(eq=False)
class TransactionWatch:
    """Watches one transaction, from ``connect`` until the end of the ``with`` block.

    Attributes:
        connections: By engine, the record of lost connections that all transactions share.
        step: The last step that was started, other than the rollback.
        has_called_handler: Whether a lazy transaction has got as far as its handler.
        is_lost: After the block, whether the connection was lost.
    """

    connections: dict[sa.Dialect, InterruptibleConnections]
    step: Step = Step.BIND
    has_called_handler: bool = False
    is_lost: bool = False
    # The step that is running, and its start time. Replaced as a whole.
    _running: tuple[Step, float] = (Step.BIND, 0.0)
    _checkout: Checkout | None = None
    _timer: Watch | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self._timer is not None:
            self._timer.__exit__()
            self._timer = None  # it refers back to this object
        if (checkout := self._checkout) is None:
            return
        checkout.__exit__()
        if not checkout.is_lost:
            return
        is_timeout = checkout.is_cancelled and isinstance(error, asyncio.CancelledError)
        call = current_call.get()
        is_interrupted = call is not None and call.interruption is not None
        if not (is_timeout or is_interrupted or error is None or isinstance(error, Exception)):
            return  # Ctrl-C or a cancellation by the caller must not wait for the server
        self.is_lost = True
        self.terminate_session()
        if is_timeout:
            raise OutboxStoreError(
                f"the database did not respond within {checkout.timeout_seconds:g} s"
            ) from error

    def connect(self, engine: sa.Engine) -> None:
        """Start watching, just before the session checks out a connection of this engine."""
        if server_of(engine.dialect) is None:
            self.start(Step.CONNECT)
            return
        if engine.dialect not in self.connections:
            self.connections.setdefault(engine.dialect, InterruptibleConnections(engine))
        self.connections[engine.dialect].retry_terminations(TIMEOUT_SECONDS)
        self.start(Step.CONNECT)
        # Not an ExitStack, because this runs for every event.
        checkout = self._checkout = Checkout(engine, TIMEOUT_SECONDS).__enter__()
        self._timer = watchdog().watching(TIMEOUT_SECONDS, lambda: self._on_timer(checkout))
        self._timer.__enter__()

    def connected(self, connection: sa.Connection) -> None:
        """Start the mark on the connection that the session has checked out."""
        if self._checkout is not None:
            self._checkout.pin(connection)
        self.start(Step.MARK)

    def forget_connection(self) -> None:
        """Terminate the session of a lost connection, and watch the one that replaces it."""
        self.terminate_session()
        if self._checkout is not None:
            self._checkout.unpin()

    def start(self, step: Step) -> None:
        """Start the timeout of the next step."""
        self.step, self._running = step, (step, time.monotonic())

    def start_rollback(self) -> None:
        """Start the timeout for closing the session; ``step`` still shows how far it got."""
        self._running = Step.ROLLBACK, time.monotonic()

    def disconnect(self) -> bool:
        """Shut the socket down, from any thread. Return whether the connection was in use."""
        checkout = self._checkout
        if checkout is None:
            return False
        return checkout.interrupt() or checkout.connection is not None

    def terminate_session(self) -> None:
        """Have the server end the transaction of a connection that is no longer used."""
        self._running = Step.HANDLER, math.inf  # an abandoned handler is never probed
        if (checkout := self._checkout) is not None:
            self.connections[checkout.engine.dialect].abandon(checkout)

    def _on_timer(self, checkout: Checkout) -> float:
        """Called by the watchdog, which must not block. Return the seconds until the next call."""
        running = step, started = self._running
        if (remaining := started + checkout.timeout_seconds - time.monotonic()) > 0:
            return min(remaining, checkout.timeout_seconds)
        if step is Step.CONNECT:
            self._interrupt(checkout, step, "was not established")
        elif step is Step.HANDLER and checkout.session is None:
            pass  # behind a pooler, a probe would take a server connection and learn nothing
        elif (task := checkout.task) is not None:
            check = greenlet_spawn(self._check, checkout, running)
            asyncio.run_coroutine_threadsafe(check, task.get_loop())
        else:
            threading.Thread(
                target=self._check, args=(checkout, running), name="inbox-probe", daemon=True
            ).start()
        return checkout.timeout_seconds

    def _check(self, checkout: Checkout, running: tuple[Step, float]) -> None:
        connections, (step, _) = self.connections[checkout.engine.dialect], running
        state = connections.probe(checkout.session, checkout.timeout_seconds)
        if step is Step.HANDLER:
            is_silent = state is SessionState.GONE
        else:
            is_silent = state is not SessionState.BUSY
        if is_silent and self._running is running:
            self._interrupt(checkout, step, state.value)

    def _interrupt(self, checkout: Checkout, step: Step, state: str) -> None:
        if checkout.interrupt():
            _logger.warning(
                "inbox: step %s has not ended after %g s, and its server session %s; reconnecting",
                step.name,
                checkout.timeout_seconds,
                state,
            )
