"""The parts of an application that run in one process, from one start until its shutdown."""

import contextlib
import datetime as dt
import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal, get_args

import attrs
import punq

from pragmatic_ddd.application.outbox import ConfirmationLoop, EagerOutboxPublisher, OutboxRelay
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import IEventManager, Reservation, StoredMessage
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore

_logger = logging.getLogger(__name__)

Role = Literal["write", "relay", "consume"]
ALL_ROLES: tuple[Role, ...] = get_args(Role)

_POLL_SECONDS = 0.01


def checked_roles(roles: object, *, has_broker: bool) -> frozenset[str]:
    """Return the roles in a collection or a comma-separated string.

    Raises:
        ConfigurationError: A role is unknown, or the combination cannot deliver events.
    """
    if isinstance(roles, str):
        roles = [one.strip() for one in roles.split(",")]
    names = list(roles) if isinstance(roles, Iterable) else [roles]
    if unknown := [one for one in names if one not in ALL_ROLES]:
        problem = f"roles must be among {', '.join(ALL_ROLES)}, got {unknown[0]!r}"
        raise ConfigurationError([problem])
    if not has_broker and ("relay" in names) != ("consume" in names):
        problem = (
            "roles: without a broker, the relay calls the subscribers, so a process must take "
            "both relay and consume, or neither"
        )
        raise ConfigurationError([problem])
    # An eager publisher would call the subscribers here too.
    return frozenset(map(str, names) if has_broker or "consume" in names else ())


@attrs.define(eq=False)
class Runtime:
    """Starts the parts that a process's roles need, and stops them in reverse order.

    Attributes:
        roles: The roles of this process.
        container: Provides the event manager, the relay and the eager publisher.
        store: The outbox store, whose pool is closed last.
        validate: Checks the database before anything starts.
        confirmation: Confirms what a connector has sent, if this process is to do so.
        inbox_groups: Entered before the consumers start, and exited after they have stopped.
        process_id: The process that created it. A forked child has none of its threads.
    """

    roles: Collection[str]
    container: punq.Container
    store: SqlAlchemyOutboxStore
    validate: Callable[[], None]
    confirmation: ConfirmationLoop | None = None
    inbox_groups: contextlib.AbstractContextManager[object] = attrs.Factory(contextlib.nullcontext)
    process_id: int = attrs.field(factory=os.getpid, init=False)
    relay: OutboxRelay | None = attrs.field(default=None, init=False)
    eager: EagerOutboxPublisher | None = attrs.field(default=None, init=False)
    _started: contextlib.ExitStack | None = attrs.field(default=None, init=False)

    @property
    def is_running(self) -> bool:
        """Whether it has been started in this process, and not shut down."""
        return self._started is not None and self.process_id == os.getpid()

    def start(self) -> None:
        """Start everything, or nothing if a part fails."""
        with contextlib.ExitStack() as stack:
            stack.callback(self.store.close)
            self.validate()
            stack.enter_context(self.inbox_groups)
            if self.roles:
                relay: OutboxRelay = self.container.resolve(OutboxRelay)  # checks the settings
                manager: IEventManager = self.container.resolve(IEventManager)
                manager.start()
                stack.callback(manager.shutdown)
                if "relay" in self.roles:
                    self.relay = stack.enter_context(relay)
                if self.confirmation is not None:
                    stack.enter_context(self.confirmation)
                if "write" in self.roles:
                    eager: EagerOutboxPublisher = self.container.resolve(EagerOutboxPublisher)
                    if self.relay is None and self.store.notify:
                        eager.wake_relay = self.store.notify_relays
                    self.eager = stack.enter_context(eager)
            self._started = stack.pop_all()
        _logger.info(
            "application started with the roles: %s", ", ".join(sorted(self.roles)) or "none"
        )

    def shutdown(self) -> None:
        """Stop everything, within the parts' own timeouts."""
        started, self._started = self._started, None
        if started is not None and self.process_id == os.getpid():
            started.close()

    def wait_until_idle(self, timeout: dt.timedelta) -> bool:
        """Wait until the outbox has no pending, claimed or unconfirmed message."""
        end = time.monotonic() + timeout.total_seconds()
        while (rows := self.store.backlog()).pending or rows.processing or rows.unconfirmed:
            if time.monotonic() > end:
                return False
            time.sleep(_POLL_SECONDS)
        # In process, dependent and delayed subscribers run after their message is marked as sent.
        wait = getattr(self.container.resolve(IEventManager), "wait_until_idle", None)
        return wait is None or bool(wait(dt.timedelta(seconds=max(0, end - time.monotonic()))))


@attrs.define(eq=False)
class CommitNotifier:
    """Passes committed events to this process's eager publisher, or else wakes its relay.

    Attributes:
        expects_start: Whether to log a warning for events that are stored before ``start``.
        runtime: The latest runtime, which may have been shut down or inherited through a fork.
    """

    expects_start: bool
    runtime: Runtime | None = None
    _warned_in: int = attrs.field(default=0, init=False)

    def reserve(self, count: int) -> Reservation | None:
        eager = self._eager()
        return None if eager is None else eager.reserve(count)

    def cancel(self, reservation: Reservation) -> None:
        if (eager := self._eager()) is not None:
            eager.cancel(reservation)

    def announce(self, stored: Sequence[StoredMessage], reservation: Reservation | None) -> None:
        runtime = self.runtime
        if runtime is None or runtime.process_id != os.getpid():
            self._warn_once()
        elif runtime.eager is not None:
            runtime.eager.announce(stored, reservation)
        elif runtime.relay is not None:
            runtime.relay.wake()

    def _eager(self) -> EagerOutboxPublisher | None:
        runtime = self.runtime
        return None if runtime is None or runtime.process_id != os.getpid() else runtime.eager

    def _warn_once(self) -> None:
        if self.expects_start and self._warned_in != os.getpid():
            self._warned_in = os.getpid()
            _logger.warning(
                "events were stored, but the application is not running in this process, so they "
                "wait for a relay: start it with `with app`, `async with app` or app.lifespan (in "
                "a forking server, after the fork), or pass roles=[] if another process publishes "
                "them"
            )
