"""An operator's changes to unfinished deliveries, under the lock of their queues.

No statement waits for a lock. What another transaction holds is tried again in a new one.
"""

import datetime as dt
import functools
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.claim_revocation import ClaimRevocation
from pragmatic_ddd_sqlalchemy.deliveries.queues import QueueRows
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING, UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.deliveries.transactions import IWriteTransactions
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import is_shutting_down, lease_extension
from pragmatic_ddd_sqlalchemy.durable.clock import Clock, database_clock
from pragmatic_ddd_sqlalchemy.durable.rows import (
    EARLY_EVENT,
    DeliveryReference,
    QueueKey,
    QueueRow,
    StoredTime,
    claimed_positions,
)
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX
from pragmatic_ddd_sqlalchemy.rows import truncated, utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH

_LOCK_TIMEOUT_SECONDS = 10.0
_LOCK_RETRY_SECONDS = 0.02
# Longer, because the holder cannot renew its lease while the operator has locked the queue.
_HOLDER_RETRY_SECONDS = 0.2


class _Lease(QueueKey):
    due_at: StoredTime


class _FoundDelivery(DeliveryReference):
    seq: int | None


class _LockedDelivery(DeliveryReference):
    aggregate_type: str
    status: str
    takeovers: int
    last_error: str | None


class _ChangeResult(NamedTuple):
    changed: list[_LockedDelivery]
    locked_elsewhere: list[_FoundDelivery]


# Changes locked deliveries at the given time, and returns those that it changed.
_Change = Callable[[sa.Connection, dt.datetime, list[_LockedDelivery]], list[_LockedDelivery]]


class DeliveryChanges:
    """Changes one batch of deliveries. Only ``skip`` can change the claimed ones."""

    def __init__(
        self, transactions: IWriteTransactions, sql: SubscriberSql, clock: Clock = database_clock
    ) -> None:
        self._transactions = transactions
        self._name = sql.name
        self._tables = sql.tables
        self._subscriptions = SubscriptionRows(sql.tables.subscriptions, sql.group, clock)
        self._queues = QueueRows(sql.tables)
        self._sql = BatchSql(sql.tables.deliveries)
        # A locking read, which sees the latest lease at any isolation level.
        self._leases = BatchSql(sql.tables.queues).select(_Lease, by="queue_key", skip_locked=True)
        self._timers = sql.tables.timers
        self._find = self._sql.select(_FoundDelivery, by="id")
        self._at = self._sql.select(DeliveryReference, by="queue_key seq", index=QUEUE_INDEX)
        self._lock = self._sql.select(_LockedDelivery, by="id", skip_locked=True)

    def replay(self, rows: Sequence[DeliveryReference]) -> int:
        """Make dead letters PENDING, and retries due. ``takeovers`` stays, because it fences."""

        def change(
            connection: sa.Connection, now: dt.datetime, locked: list[_LockedDelivery]
        ) -> list[_LockedDelivery]:
            at = time_text(connection, now)
            dead = [row for row in locked if row["status"] == DeliveryStatus.FAILED]
            retries = [row for row in locked if row["status"] == DeliveryStatus.RETRYING]
            counters = dict.fromkeys(("attempts", "failures", "is_started"), 0)
            self._set(connection, dead, status="PENDING", due_at=at, status_at=at, **counters)
            self._set(connection, retries, due_at=at)
            return dead + retries

        return self._run(change, rows, wakes_dependents=False)

    def skip(self, note: str, rows: Sequence[DeliveryReference], *, only_failed: bool) -> int:
        """Make deliveries SKIPPED. They keep their payload until the purge."""
        if only_failed:
            return self._skip(note, rows, BLOCKING, None)
        return self._skip(note, rows, UNFINISHED, ClaimRevocation(self._tables, self._queues))

    def skip_unclaimed(self, note: str, rows: Sequence[DeliveryReference]) -> int:
        """Like ``skip``, but leave the deliveries that a process has claimed."""
        return self._skip(note, rows, UNFINISHED, None)

    def delete(self, rows: Sequence[DeliveryReference]) -> int:
        """Delete unfinished deliveries."""

        def change(
            connection: sa.Connection, _: dt.datetime, locked: list[_LockedDelivery]
        ) -> list[_LockedDelivery]:
            self._sql.delete().execute(connection, [{"id": row["id"]} for row in locked])
            self._delete_timers(connection, locked)
            return locked

        return self._run(change, rows, wakes_dependents=True)

    def delete_finished(self, rows: Sequence[DeliveryReference]) -> int:
        """Delete DONE and SKIPPED deliveries, which are in no queue."""

        def delete(connection: sa.Connection) -> int:
            finished = [row for row in self._find_again(connection, rows) if row["seq"] is None]
            self._sql.delete().execute(connection, finished)
            return len(finished)

        return self._transactions.write(delete)

    def _skip(
        self,
        note: str,
        rows: Sequence[DeliveryReference],
        statuses: Collection[str],
        revocation: ClaimRevocation | None,
    ) -> int:
        def change(
            connection: sa.Connection, now: dt.datetime, locked: list[_LockedDelivery]
        ) -> list[_LockedDelivery]:
            skipped = [row for row in locked if row["status"] in statuses]
            changes = [
                {
                    "id": row["id"],
                    "status": DeliveryStatus.SKIPPED.value,
                    "seq": None,
                    "claim_at": None,
                    "status_at": time_text(connection, now),
                    "last_error": truncated(
                        f"{note}; {row['last_error']}" if row["last_error"] else note,
                        MAX_ERROR_LENGTH,
                    ),
                }
                for row in skipped
            ]
            update = self._sql.update("status seq claim_at status_at last_error")
            update.execute(connection, changes)
            self._delete_timers(connection, skipped)
            return skipped

        return self._run(change, rows, wakes_dependents=True, revocation=revocation)

    def _find_again(
        self, connection: sa.Connection, rows: Sequence[DeliveryReference]
    ) -> list[_FoundDelivery]:
        """Return the rows of an earlier transaction whose ids have not been reused since."""
        expected = {(row["queue_key"], row["message_id"]) for row in rows}
        found = self._find.fetch(connection, rows)
        return [row for row in found if (row["queue_key"], row["message_id"]) in expected]

    def _delete_timers(self, connection: sa.Connection, rows: Sequence[_LockedDelivery]) -> None:
        """Delete the fired timers that a saga would have deleted when it handled these."""
        kinds = (self._name, EARLY_EVENT)
        table = self._timers
        if ids := [row["message_id"] for row in rows if row["aggregate_type"] in kinds]:
            connection.execute(sa.delete(table).where(table.c.message_id.in_(ids)))

    def _run(
        self,
        change: _Change,
        rows: Sequence[DeliveryReference],
        *,
        wakes_dependents: bool,
        revocation: ClaimRevocation | None = None,
    ) -> int:
        count = 0
        started_at = time.monotonic()
        to_wake: set[str] = set()
        while True:
            attempt = functools.partial(self._try, change, rows, revocation)
            changed, rows = self._transactions.write(attempt)
            count += len(changed)
            # After the commit, or a claim could postpone them again.
            if wakes_dependents and (changed or to_wake):
                to_wake = self._transactions.write(functools.partial(self._wake, changed, to_wake))
            holders = revocation.holders({row["queue_key"] for row in rows}) if revocation else []
            timeout = _LOCK_TIMEOUT_SECONDS + (revocation.lease_seconds if revocation else 0.0)
            if not (rows or to_wake) or time.monotonic() - started_at > timeout:
                break
            time.sleep(_HOLDER_RETRY_SECONDS if holders else _LOCK_RETRY_SECONDS)
        if holders:
            raise OutboxStoreError(
                f"{len(rows)} event(s) of subscriber {self._name!r} were not skipped, because "
                f"{' and '.join(holders)} did not end the handler within {timeout:.0f} s: pause "
                "the subscriber, stop that process, skip again, and resume the subscriber"
            )
        if rows:  # a dependent that was not woken checks by itself
            raise OutboxStoreError(
                f"another transaction has locked {len(rows)} event(s) of subscriber {self._name!r} "
                f"for {_LOCK_TIMEOUT_SECONDS:g} s: look for a suspended process"
            )
        return count

    def _try(
        self,
        change: _Change,
        rows: Sequence[DeliveryReference],
        revocation: ClaimRevocation | None,
        connection: sa.Connection,
    ) -> _ChangeResult:
        now = self._subscriptions.read(connection).now
        queues, busy = self._queues.lock(connection, {row["queue_key"] for row in rows})
        lease_ends = self._lease_ends(connection, queues)
        expired = [queues[key] for key, lease_end in lease_ends.items() if lease_end <= now]
        self._end_claims(connection, expired)
        wanted = [row for row in self._find_again(connection, rows) if row["seq"] is not None]
        claimed_ids = {
            row["id"] for row in wanted if row["seq"] in _claimed(queues.get(row["queue_key"]))
        }
        held_ids: set[int] = set()
        if revocation is None:
            wanted = [row for row in wanted if row["id"] not in claimed_ids]
        else:
            for key, lease_end in lease_ends.items():
                held_ids |= revocation.request(
                    connection, queues[key], claimed_ids, now=now, lease_end=lease_end
                )
        free = [row for row in wanted if row["queue_key"] not in busy and row["id"] not in held_ids]
        locked = {row["id"]: row for row in self._lock.fetch(connection, free)}
        changed = change(connection, now, list(locked.values()))
        changed_ids = {row["id"] for row in changed}
        emptied = _emptied(queues, [row for row in wanted if row["id"] in changed_ids])
        self._reschedule_unclaimed(connection, queues, emptied)
        return _ChangeResult(changed, [row for row in wanted if row["id"] not in locked])

    def _lease_ends(
        self, connection: sa.Connection, queues: dict[str, QueueRow]
    ) -> dict[str, dt.datetime]:
        tokens = {key: queue["claim_token"] for key, queue in queues.items()}
        claimed = [QueueKey(queue_key=key) for key, token in tokens.items() if token]
        return {
            lease["queue_key"]: utc(lease["due_at"]) - lease_extension(tokens[lease["queue_key"]])
            for lease in self._leases.fetch(connection, claimed)
        }

    def _end_claims(self, connection: sa.Connection, expired: Sequence[QueueRow]) -> None:
        """Fence their owners, as a takeover does. No process may be left to take these over."""
        for queue in expired:
            found = self._at.fetch(connection, claimed_positions(queue))
            if len(locked := self._lock.fetch(connection, found)) == len(found):
                fenced = [{"id": row["id"], "takeovers": row["takeovers"] + 1} for row in locked]
                self._sql.update("takeovers").execute(connection, fenced)
                if is_shutting_down(queue["claim_token"]):
                    self._set(connection, locked, is_started=0)
                queue["claimed"] = 0
                queue["claim_token"] = None

    def _wake(
        self, finished: Sequence[_LockedDelivery], keys: set[str], connection: sa.Connection
    ) -> set[str]:
        """Reschedule ``keys`` and the dependents' queues. Return the keys that are locked."""
        group = self._subscriptions.read(connection)
        if names := group.dependents().get(self._name):
            ids = (row["message_id"] for row in finished)
            found = self._queues.unfinished(connection, group.name, ids)
            keys = keys | {key for (_, name), key in found.items() if name in names}
        queues, busy = self._queues.lock(connection, keys)
        self._reschedule_unclaimed(connection, queues)
        return busy

    def _reschedule_unclaimed(
        self,
        connection: sa.Connection,
        queues: dict[str, QueueRow],
        finished: dict[str, int] | None = None,
    ) -> None:
        unclaimed = [queue for queue in queues.values() if not queue["claim_token"]]
        self._queues.reschedule(connection, unclaimed, finished)

    def _set(
        self, connection: sa.Connection, rows: Sequence[_LockedDelivery], **values: object
    ) -> None:
        changes = [{"id": row["id"], **values} for row in rows]
        self._sql.update(" ".join(values)).execute(connection, changes)


def _emptied(queues: dict[str, QueueRow], changed: Sequence[_FoundDelivery]) -> dict[str, int]:
    """Return the length of each queue whose deliveries have all changed.

    ``reschedule`` then checks those positions at once, instead of searching each queue for a head.
    """
    counts = Counter(row["queue_key"] for row in changed)
    return {
        key: counts[key]
        for key, queue in queues.items()
        if counts[key] == queue["tail"] - queue["head"]
    }


def _claimed(queue: QueueRow | None) -> range:
    return range(queue["head"], queue["head"] + queue["claimed"]) if queue else range(0)
