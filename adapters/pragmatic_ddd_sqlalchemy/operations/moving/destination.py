"""Changes the destination of an outbox, and waits until the old senders have noticed."""

import contextlib
import datetime as dt
import secrets
import time
from collections.abc import Iterator, Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.destination import gate
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.moving.move import SubscriberMove
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRecord
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_CHECKS_TO_WAIT = 1.2  # the rest of the time is for the claims that are in flight
_POLL_SECONDS = 0.5
_CLAIMED = MessageFilter(statuses=[OutboxStatus.PROCESSING])


@attrs.frozen
class DestinationMove:
    """One change. It raises ``SubscriptionError`` if another process has made a different one."""

    transactions: StoreTransactions
    record: DestinationRecord
    old: Destination | None
    new: Destination

    @property
    def wait_seconds(self) -> float:
        """How long a running sender may take to notice the change."""
        return gate.CHECK_SECONDS * _CHECKS_TO_WAIT

    def run(self) -> None:
        """Record the new destination, and return when the old senders have stopped."""
        self._replace(self.old, self.new)
        self._wait_for_senders()

    @contextlib.contextmanager
    def senders_stopped(self) -> Iterator[None]:
        """Let no process send during a block, and record the new destination if it succeeds.

        A sender of the old group would find no subscription after a move of the work, and one of
        the new group would find none before it. Either would mark rows as sent without deliveries.
        """
        moving = (self.old or self.new).marked_as_moving()
        self._replace(self.old, moving)
        try:
            self._revoke(self._wait_for_senders())
            yield
        except SubscriptionError:
            # Only a refusal proves that no work has moved. Otherwise the command must be repeated.
            self._replace(moving, Destination(moving.settled_name, moving.group))
            raise
        self._replace(moving, self.new)

    def _wait_for_senders(self) -> Sequence[sa.Row[Any]]:
        """Wait until the old senders' claims have ended, and return those that have expired."""
        time.sleep(self.wait_seconds)
        table = self.transactions.table

        def read(connection: sa.Connection) -> tuple[dt.datetime, Sequence[sa.Row[Any]]]:
            columns = table.c["id", "claim_token", "due_at"]
            query = FilterSql(table, connection.dialect).select(_CLAIMED, *columns)
            return database_time(connection, table), connection.execute(query).all()

        now, claims = self.transactions.read(read)
        # Later claims are those of a new sender, or of a writer that only releases them.
        tokens = {claim.claim_token for claim in claims}
        while any(utc(claim.due_at) > now for claim in claims):
            time.sleep(_POLL_SECONDS)
            now, latest = self.transactions.read(read)
            claims = [claim for claim in latest if claim.claim_token in tokens]
        return claims

    def _revoke(self, expired: Sequence[sa.Row[Any]]) -> None:
        """Keep a stalled sender from marking its rows, which it may do until they are claimed."""
        table = self.transactions.table
        update = table.update().values(claim_token=secrets.token_hex(16))

        def revoke(connection: sa.Connection) -> None:
            for claim in expired:
                is_unchanged = table.c.claim_token == claim.claim_token
                connection.execute(update.where(table.c.id == claim.id, is_unchanged))

        if expired:
            self.transactions.write(revoke)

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
    new = Destination(old.settled_name, work.group)
    return DestinationMove(internals.transactions, record, old, new).senders_stopped()
