"""An operator's changes to unfinished deliveries, under the lock of their queues.

No statement waits for a lock. What another transaction holds is tried again in a new one.
"""

import datetime as dt
import functools
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.durable.firing import EARLY_EVENT
from pragmatic_ddd_sqlalchemy.durable.queues import QueueRows, Row
from pragmatic_ddd_sqlalchemy.durable.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX
from pragmatic_ddd_sqlalchemy.durable.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.operations.subscriber_status import BLOCKING, SubscriberSql
from pragmatic_ddd_sqlalchemy.rows import truncated, utc
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH

_LOCK_TIMEOUT_SECONDS = 10.0
_LOCK_RETRY_SECONDS = 0.02

# Changes locked deliveries at the given time, and returns those that it changed.
_Change = Callable[[sa.Connection, dt.datetime, list[Row]], list[Row]]


class _Outcome(NamedTuple):
    changed: list[Row]
    locked_elsewhere: list[Row]


class DeliveryChanges:
    """Changes one batch of rows, given with ``id`` and ``queue_key``, except the claimed ones."""

    def __init__(self, transactions: ITransactions, sql: SubscriberSql) -> None:
        self._transactions, self._name = transactions, sql.name
        self._subscriptions = SubscriptionRows(sql.tables.subscriptions, sql.group)
        self._queues, self._sql = QueueRows(sql.tables), BatchSql(sql.tables.deliveries)
        self._leases = BatchSql(sql.tables.queues).select("queue_key due_at", by="queue_key")
        self._timers = sql.tables.timers
        self._find = self._sql.select("id queue_key seq", by="id")
        self._at = self._sql.select("id queue_key", by="queue_key seq", index=QUEUE_INDEX)
        self._lock = self._sql.select(
            "id queue_key message_id aggregate_type status takeovers last_error",
            by="id",
            skip_locked=True,
        )

    def replay(self, rows: Sequence[Row]) -> int:
        """Make dead letters PENDING, and retries due. ``takeovers`` stays, because it fences."""

        def change(connection: sa.Connection, now: dt.datetime, locked: list[Row]) -> list[Row]:
            at = time_text(connection, now)
            dead = [one for one in locked if one["status"] == DeliveryStatus.FAILED]
            retries = [one for one in locked if one["status"] == DeliveryStatus.RETRYING]
            counters = dict.fromkeys(("attempts", "failures", "is_started"), 0)
            self._set(connection, dead, status="PENDING", due_at=at, status_at=at, **counters)
            self._set(connection, retries, due_at=at)
            return dead + retries

        return self._run(change, rows, wakes_dependents=False)

    def skip(self, note: str, rows: Sequence[Row]) -> int:
        """Make dead letters and retries SKIPPED. They keep their payload until the purge."""

        def change(connection: sa.Connection, now: dt.datetime, locked: list[Row]) -> list[Row]:
            values = {"status": "SKIPPED", "seq": None, "status_at": time_text(connection, now)}
            skipped = [one | values for one in locked if one["status"] in BLOCKING]
            for one in skipped:
                one["last_error"] = truncated(f"{note}; {one['last_error']}", MAX_ERROR_LENGTH)
            self._sql.update("status seq status_at last_error").execute(connection, skipped)
            self._delete_timers(connection, skipped)
            return skipped

        return self._run(change, rows, wakes_dependents=True)

    def delete(self, rows: Sequence[Row]) -> int:
        """Delete unfinished deliveries."""

        def change(connection: sa.Connection, _: dt.datetime, locked: list[Row]) -> list[Row]:
            self._sql.delete().execute(connection, [{"id": one["id"]} for one in locked])
            self._delete_timers(connection, locked)
            return locked

        return self._run(change, rows, wakes_dependents=True)

    def _delete_timers(self, connection: sa.Connection, rows: Sequence[Row]) -> None:
        """Delete the fired timers that a saga would have deleted when it handled these."""
        kinds, table = (self._name, EARLY_EVENT), self._timers
        if ids := [one["message_id"] for one in rows if one["aggregate_type"] in kinds]:
            connection.execute(sa.delete(table).where(table.c.message_id.in_(ids)))

    def _run(self, change: _Change, rows: Sequence[Row], *, wakes_dependents: bool) -> int:
        count, deadline = 0, time.monotonic() + _LOCK_TIMEOUT_SECONDS
        to_wake: set[str] = set()
        while True:
            changed, rows = self._transactions.write(functools.partial(self._try, change, rows))
            count += len(changed)
            if wakes_dependents:  # after the commit, or a claim could park them again
                to_wake = self._transactions.write(functools.partial(self._wake, changed, to_wake))
            if not (rows or to_wake) or time.monotonic() > deadline:
                break
            time.sleep(_LOCK_RETRY_SECONDS)
        if rows:  # a dependent that was not woken checks by itself
            raise OutboxStoreError(
                f"another transaction has locked {len(rows)} event(s) of subscriber {self._name!r} "
                f"for {_LOCK_TIMEOUT_SECONDS:g} s: look for a suspended process"
            )
        return count

    def _try(self, change: _Change, rows: Sequence[Row], connection: sa.Connection) -> _Outcome:
        now = self._subscriptions.read(connection).now
        queues, busy = self._queues.lock(connection, {one["queue_key"] for one in rows})
        self._end_expired_claims(connection, now, queues)
        wanted = [
            one
            for one in self._find.fetch(connection, rows)
            if one["seq"] is not None and one["seq"] not in _claimed(queues.get(one["queue_key"]))
        ]
        free = [one for one in wanted if one["queue_key"] not in busy]
        locked = {one["id"]: one for one in self._lock.fetch(connection, free)}
        changed = change(connection, now, list(locked.values()))
        self._reschedule_unclaimed(connection, queues)
        return _Outcome(changed, [one for one in wanted if one["id"] not in locked])

    def _end_expired_claims(
        self, connection: sa.Connection, now: dt.datetime, queues: dict[str, Row]
    ) -> None:
        """Fence their owners, as a takeover does. No process may be left to take these over."""
        claimed = [{"queue_key": key} for key, one in queues.items() if one["claim_token"]]
        for lease in self._leases.fetch(connection, claimed):
            if utc(lease["due_at"]) > now:
                continue
            queue = queues[lease["queue_key"]]
            positions = [{"queue_key": queue["queue_key"], "seq": one} for one in _claimed(queue)]
            found = self._at.fetch(connection, positions)
            if len(locked := self._lock.fetch(connection, found)) == len(found):
                fenced = [{"id": one["id"], "takeovers": one["takeovers"] + 1} for one in locked]
                self._sql.update("takeovers").execute(connection, fenced)
                queue.update(claimed=0, claim_token=None)

    def _wake(self, finished: Sequence[Row], keys: set[str], connection: sa.Connection) -> set[str]:
        """Reschedule ``keys`` and the dependents' queues. Return the keys that are locked."""
        group = self._subscriptions.read(connection)
        if names := group.dependents().get(self._name):
            ids = (one["message_id"] for one in finished)
            found = self._queues.unfinished(connection, group.name, ids)
            keys = keys | {key for (_, name), key in found.items() if name in names}
        queues, busy = self._queues.lock(connection, keys)
        self._reschedule_unclaimed(connection, queues)
        return busy

    def _reschedule_unclaimed(self, connection: sa.Connection, queues: dict[str, Row]) -> None:
        self._queues.reschedule(connection, [q for q in queues.values() if not q["claim_token"]])

    def _set(self, connection: sa.Connection, rows: Sequence[Row], **values: object) -> None:
        changes = [{"id": one["id"], **values} for one in rows]
        self._sql.update(" ".join(values)).execute(connection, changes)


def _claimed(queue: Row | None) -> range:
    return range(queue["head"], queue["head"] + queue["claimed"]) if queue else range(0)
