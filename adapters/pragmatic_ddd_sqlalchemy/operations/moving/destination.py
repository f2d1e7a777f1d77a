"""Changes the destination of an outbox, and waits until the old senders have noticed."""

import contextlib
import time
from collections.abc import Iterator

import attrs

from pragmatic_ddd.application.outbox.destination import gate
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.operations.moving.move import SubscriberMove
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRecord

_CHECKS_TO_WAIT = 1.2  # the rest of the time is for the sends that are in flight


@attrs.frozen
class DestinationMove:
    """One change. It raises ``SubscriptionError`` if another process has made a different one."""

    record: DestinationRecord
    old: Destination | None
    new: Destination

    @property
    def wait_seconds(self) -> float:
        """How long a running sender may take to stop."""
        return gate.CHECK_SECONDS * _CHECKS_TO_WAIT

    def run(self) -> None:
        """Record the new destination, and return when the old senders have stopped."""
        self._replace(self.old, self.new)
        time.sleep(self.wait_seconds)

    @contextlib.contextmanager
    def senders_stopped(self) -> Iterator[None]:
        """Let no process send during a block, and record the new destination if it succeeds.

        A sender of the old group would find no subscription after a move of the work, and one of
        the new group would find none before it. Either would mark rows as sent without deliveries.
        """
        moving = (self.old or self.new).marked_as_moving()
        self._replace(self.old, moving)
        try:
            time.sleep(self.wait_seconds)
            yield
        except SubscriptionError:
            # Only a refusal proves that no work has moved. Otherwise the command must be repeated.
            self._replace(moving, Destination(moving.settled_name, moving.group))
            raise
        self._replace(moving, self.new)

    def _replace(self, old: Destination | None, new: Destination) -> None:
        if old is None:
            is_replaced = self.record.claim_destination(new) == new
        else:
            is_replaced = old == new or self.record.replace(old, new)
        if not is_replaced:
            raise SubscriptionError(
                "another process has just changed the outbox's destination: run the command again"
            )


def senders_following(work: SubscriberMove) -> contextlib.AbstractContextManager[None]:
    """Return the block in which a move runs, which changes the outbox's group if that moves."""
    internals = work.store.internals
    record = internals.destination
    if work.rename is not None or record is None:
        return contextlib.nullcontext()
    has_record = internals.transactions.read(lambda opened: has_tables([record.table], opened))
    old = record.read_destination() if has_record else None
    if old is None or old.group != work.from_group:
        return contextlib.nullcontext()
    return DestinationMove(record, old, Destination(old.settled_name, work.group)).senders_stopped()
