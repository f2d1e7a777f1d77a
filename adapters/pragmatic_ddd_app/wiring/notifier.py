"""Passes committed events to this process's eager publisher, or else wakes its relay."""

import os
from collections.abc import Sequence

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelay
from pragmatic_ddd.ports import Reservation, StoredMessage
from pragmatic_ddd_app.flask_host import is_flask_test_or_command
from pragmatic_ddd_app.wiring.request_blocks import RequestBlockCheck

_misuse = MisuseLog(__name__)


@attrs.define(eq=False)
class Senders:
    """What one start has launched, and its process. A forked child has none of the threads.

    Attributes:
        are_elsewhere: Whether the roles or the grants leave all sending to other processes.
    """

    relay: OutboxRelay | None = None
    eager: EagerOutboxPublisher | None = None
    process_id: int = attrs.field(factory=os.getpid)
    are_elsewhere: bool = False


@attrs.define(eq=False)
class CommitNotifier:
    """Connects the outbox to the senders of the latest start, which may have been shut down.

    Attributes:
        expects_start: Whether to log a warning for events that are stored before ``start``.
    """

    expects_start: bool
    senders: Senders = attrs.Factory(lambda: Senders(process_id=0))
    request_blocks: RequestBlockCheck = attrs.field(factory=RequestBlockCheck, init=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    def reserve(self, count: int) -> Reservation | None:
        eager = self._eager()
        return None if eager is None else eager.reserve(count)

    def cancel(self, reservation: Reservation) -> None:
        if (eager := self._eager()) is not None:
            eager.cancel(reservation)

    def announce(self, stored: Sequence[StoredMessage], reservation: Reservation | None) -> None:
        self.request_blocks.note_commit()
        senders = self.senders
        if senders.process_id != os.getpid():
            self._warn_of_missing_start()
        elif senders.eager is not None:
            senders.eager.announce(stored, reservation)
        elif senders.relay is not None:
            senders.relay.wake()

    def _eager(self) -> EagerOutboxPublisher | None:
        senders = self.senders
        return senders.eager if senders.process_id == os.getpid() else None

    def _warn_of_missing_start(self) -> None:
        # Flask's tests and commands must not start it.
        if self.expects_start and not is_flask_test_or_command():
            self._misuse.once("application-not-started", os.getpid()).warn(
                "events were stored, but the application is not running in this process, so they "
                "wait for a relay: start it with `with app` or `async with app.lifespan()` (in "
                "a forking server, after the fork), or pass roles=[] if another process publishes "
                "them"
            )
