"""Cancels waiting jobs, and follows those that move to their next stage in the meantime.

The jobs are selected once, by id. Each step then cancels the rows that no process holds, and reads
the rows again. The report comes from that second read, so it does not depend on who won a race.

A row under a valid claim is never changed: its holder may already have sent or started the job.
"""

import datetime as dt
import functools
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.inputs.arguments import check_non_blank, check_type, checked_ids
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.ports.outbox_message import OutboxMode, OutboxStatus
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference
from pragmatic_ddd_sqlalchemy.operations.filters import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.cancel_report import CancelReport, NotCancelled
from pragmatic_ddd_sqlalchemy.operations.jobs.cancel_rows import (
    DeliveryStage,
    JobRowReader,
    JobRows,
    OutboxStage,
    TimerStage,
)
from pragmatic_ddd_sqlalchemy.operations.jobs.names import DeclaredNames
from pragmatic_ddd_sqlalchemy.operations.outbox_operations import Progress, no_progress
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.rows import distinct_keys, utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.tables import CDC_RECEIPT, UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.timers.cancellations import cancellation_note
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows, primary_key_of

_logger = get_logger(__name__)

# Longer than the default lease of a relay, so that the claims of one that has died expire.
DEFAULT_TIMEOUT = dt.timedelta(seconds=75)
# A worker releases a job that it has not started within about a second; see ``ClaimBuffer``.
_QUIET_SECONDS = 3.0
_POLL_SECONDS = 0.1
_UNREACHABLE = (NotCancelled.SHARED, NotCancelled.IN_BROKER, NotCancelled.CONNECTOR)


class JobCancellation:
    """One cancellation: ``select`` finds the jobs, and ``run`` cancels exactly those.

    Args:
        subscribers: Provides the store, the tables, the group and the batch size.
        subscriber: Cancels the jobs only for this subscriber.
        declared: The application's names, without which only the rows show what is a job.
        timers: The application's timers.

    Attributes:
        selected: The number of selected jobs under each name.

    Raises:
        SubscriptionError: No subscriber has this name, or several groups have one.
    """

    def __init__(
        self,
        subscribers: SubscriberOperations,
        subscriber: str | None = None,
        declared: DeclaredNames | None = None,
        timers: TimerRows | None = None,
    ) -> None:
        self.selected: Counter[str] = Counter()
        self._store = subscribers.store
        self._tables = subscribers.tables
        self._batch_size = subscribers.batch_size
        self._transactions = self._store.internals.transactions
        self._subscriber = subscriber
        self._group = (
            subscribers.group if subscriber is None else subscribers.named(subscriber).group
        )
        self._has_application = declared is not None
        self._declared = declared or DeclaredNames()
        self._timers = timers or TimerRows(self._tables, self._store)
        self._reader = JobRowReader(self._store.table, self._tables, self._timers.outbox)
        self._lock_timers = BatchSql(self._tables.timers).select(
            TimerStage, by="owner_key name", skip_locked=True
        )
        self._changes: dict[tuple[str, str], DeliveryChanges] = {}
        self._groups: dict[str, Group] = {}
        self._subscribed: dict[str, set[tuple[str, str]]] = {}
        self._selection = CancelReport(matched=())
        self._done_before: set[int] = set()
        self._deleted_timers: set[str] = set()
        self._in_doubt: set[str] = set()
        self._timer_note = ""

    def select(self, jobs: MessageFilter | Iterable[str]) -> CancelReport:
        """Select the jobs, and return the report of a dry run.

        Raises:
            ValueError: The filter names a domain event, or has a condition on the outbox's status.
        """
        where = self._checked(jobs) if isinstance(jobs, MessageFilter) else None
        ids = [] if isinstance(jobs, MessageFilter) else checked_ids("jobs", jobs)
        needed = [*self._tables.of_subscribers, self._tables.timers]
        if not self._transactions.read(functools.partial(has_tables, needed)):
            return CancelReport(matched=(), ignored=dict.fromkeys(ids, NotCancelled.NOT_FOUND))
        if where is not None:
            ids = self._transactions.read(functools.partial(self._matching_ids, where))
        only_declared = self._has_application and where is not None and where.event_type is None
        by_key: dict[tuple[str, str], dict[str, tuple[int, int]]] = defaultdict(dict)
        left = {}
        ignored = {}
        undeclared: Counter[str] = Counter()
        for batch in self._batches(list(dict.fromkeys(ids))):
            found = self._locate(batch)
            recorded = self._recorded(set(batch) - found.keys())
            for message_id in batch:
                job = found.get(message_id)
                if where is not None and not (job and self._is_candidate(job, where)):
                    continue
                if job is None:
                    ignored[message_id] = recorded.get(message_id, NotCancelled.NOT_FOUND)
                elif reason := self._why_ignored(job):
                    ignored[message_id] = reason
                elif only_declared and job.first["event_type"] not in self._declared.jobs:
                    undeclared[job.first["event_type"]] += 1
                else:
                    self.selected[job.first["event_type"]] += 1
                    key = job.first["aggregate_type"], job.first["aggregate_id"]
                    by_key[key][message_id] = job.position
                    self._done_before.update(row["id"] for row in self._done(job))
                    if (obstacle := self._obstacle(job)) in _UNREACHABLE:
                        left[message_id] = obstacle
        # The newest of a key goes first, because cancelling an older one may release it.
        matched = tuple(
            message_id
            for positions in by_key.values()
            for message_id in sorted(positions, key=positions.__getitem__, reverse=True)
        )
        self._selection = CancelReport(
            matched=matched, left=left, ignored=ignored, undeclared=dict(undeclared)
        )
        return self._selection

    def run(
        self,
        *,
        by: str,
        reason: str,
        timeout: dt.timedelta = DEFAULT_TIMEOUT,
        on_progress: Progress = no_progress,
    ) -> CancelReport:
        """Cancel the selected jobs, and follow those in flight for at most ``timeout``."""
        check_non_blank("by", by)
        check_non_blank("reason", reason)
        check_type("timeout", timeout, dt.timedelta)
        note = f"skipped by {by}: {reason}"
        self._timer_note = cancellation_note(by, reason)
        outcomes: dict[str, NotCancelled | None] = {}
        waiting = self._sweep(self._selection.matched, note, outcomes, on_progress)
        changed_at = time.monotonic()
        deadline = changed_at + timeout.total_seconds()
        while waiting and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            before = waiting
            waiting = self._sweep(list(waiting), note, outcomes, on_progress)
            if waiting != before:
                changed_at = time.monotonic()
                continue
            is_quiet = time.monotonic() - changed_at > _QUIET_SECONDS
            # Unlike the other obstacles, a claim on an outbox row always ends.
            if is_quiet and NotCancelled.PUBLISHING not in waiting.values():
                break
        outcomes.update(waiting)
        cancelled = tuple(message_id for message_id, why in outcomes.items() if why is None)
        _logger.info("%r cancelled %d jobs: %r", by, len(cancelled), reason)
        return attrs.evolve(
            self._selection,
            cancelled=cancelled,
            left={message_id: why for message_id, why in outcomes.items() if why is not None},
            in_doubt=tuple(message_id for message_id in cancelled if message_id in self._in_doubt),
        )

    def _checked(self, where: MessageFilter) -> MessageFilter:
        if where.statuses or where.sent_since or where.sent_until or where.only_unconfirmed:
            raise ValueError(
                "a filter's statuses, sent_since, sent_until and only_unconfirmed apply only to "
                "the outbox, but jobs are cancelled at every stage"
            )
        if where.event_type in self._declared.events:
            raise ValueError(
                f"{where.event_type} is a domain event, and only jobs can be cancelled"
            )
        return where

    def _matching_ids(self, where: MessageFilter, connection: sa.Connection) -> list[str]:
        """Return the ids that may match a filter, also under the aliases of its name."""
        ids = []
        for name in (*self._declared.aliases.get(where.event_type or "", ()), where.event_type):
            named = attrs.evolve(where, event_type=name)
            ids += self._reader.matching_ids(named, self._group, self._subscriber, connection)
        return ids

    def _is_candidate(self, job: JobRows, where: MessageFilter) -> bool:
        """Apply the conditions of a filter that the queries could not."""
        if where.since is not None and job.stored_at < where.since:
            return False
        if where.until is not None and job.stored_at > where.until:
            return False
        return self._is_for_subscriber(job)

    def _why_ignored(self, job: JobRows) -> NotCancelled | None:
        if job.timer is not None and job.timer["kind"] == TimerKind.RECURRING:
            return NotCancelled.SCHEDULE
        if not job.is_job(self._declared):
            return NotCancelled.DOMAIN_EVENT
        if not self._is_for_subscriber(job):
            return NotCancelled.NOT_FOUND
        if self._obstacle(job) is not None:
            return None
        is_finished = self._done(job) or not self._is_skipped(job)
        return NotCancelled.FINISHED if is_finished else NotCancelled.ALREADY_CANCELLED

    def _sweep(
        self,
        ids: Sequence[str],
        note: str,
        outcomes: dict[str, NotCancelled | None],
        on_progress: Progress,
    ) -> dict[str, NotCancelled]:
        """Try each job once, and add the final results to ``outcomes``. Return the others."""
        waiting = {}
        for batch in self._batches(ids):
            self._cancel(list(self._locate(batch).values()), note)
            found = self._locate(batch)
            recorded = self._recorded(set(batch) - found.keys() - self._deleted_timers)
            count = 0
            for message_id in batch:
                job = found.get(message_id)
                if job is not None and (obstacle := self._obstacle(job)):
                    waiting[message_id] = obstacle
                elif message_id in recorded:  # by another operator, in the meantime
                    outcomes[message_id] = recorded[message_id]
                else:
                    outcomes[message_id] = self._outcome(message_id, job)
                    count += outcomes[message_id] is None
            on_progress(count)
        return waiting

    def _cancel(self, jobs: Sequence[JobRows], note: str) -> None:
        unshared = [job for job in jobs if not self._is_shared(job)]
        if timers := [job.timer for job in unshared if job.timer is not None]:
            delete = functools.partial(self._delete_timers, timers)
            self._deleted_timers.update(self._transactions.write(delete))
        rows = [job.outbox_row for job in unshared if job.outbox_row is not None]
        if unsent := [row["id"] for row in rows if self._is_for_relay(row)]:
            self._in_doubt.update(self._store.internals.skip_unclaimed(unsent, note))
        deliveries: dict[tuple[str, str], list[DeliveryReference]] = defaultdict(list)
        for job in jobs:
            for row in self._own_deliveries(job):
                if row["status"] in UNFINISHED:
                    deliveries[row["consumer_group"], row["subscriber"]].append(_reference_to(row))
        # Cancelling a job for one subscriber releases it for those that depend on that one.
        for key in sorted(deliveries, key=self._count_dependents):
            if key not in self._changes:
                sql = SubscriberSql(self._tables, *key)
                self._changes[key] = DeliveryChanges(self._transactions, sql)
            self._changes[key].skip_unclaimed(note, deliveries[key])

    def _delete_timers(self, timers: Sequence[TimerStage], connection: sa.Connection) -> list[str]:
        ids = {timer["message_id"] for timer in timers}
        locked = self._lock_timers.fetch(connection, [primary_key_of(timer) for timer in timers])
        # A job that has replaced one under the same key has another id.
        selected = [timer for timer in locked if timer["message_id"] in ids]
        selected_ids = [timer["message_id"] for timer in selected]
        self._timers.record_cancellation(connection, selected_ids, self._timer_note)
        self._timers.delete_batch(connection, selected)
        return selected_ids

    def _recorded(self, ids: Iterable[str]) -> dict[str, NotCancelled]:
        """Return the result for each id whose timer an operator has cancelled."""
        if not (keys := distinct_keys(ids)):
            return {}
        timers = self._timers
        rows = self._transactions.read(
            lambda connection: timers.cancellations.find(connection, timers.outbox, keys)
        )
        return {row["message_id"]: NotCancelled.ALREADY_CANCELLED for row in rows}

    def _obstacle(self, job: JobRows) -> NotCancelled | None:
        """Return what would keep a job from being cancelled, or ``None`` if it cannot run."""
        if any(row["status"] in UNFINISHED for row in self._own_deliveries(job)):
            return NotCancelled.RUNNING
        row = job.outbox_row
        if self._is_delivered(job):  # its deliveries make any later copy a duplicate
            return None
        if job.timer is not None or (row is not None and self._is_for_relay(row)):
            return NotCancelled.SHARED if self._is_shared(job) else NotCancelled.PUBLISHING
        if row is None or row["status"] == OutboxStatus.SKIPPED:
            return None
        if row["status"] != OutboxStatus.SENT or _is_unconfirmed(row):
            return NotCancelled.CONNECTOR
        return None if self._has_stayed_local(job, row) else NotCancelled.IN_BROKER

    def _has_stayed_local(self, job: JobRows, row: OutboxStage) -> bool:
        if row["receipt"] != CDC_RECEIPT:
            return row["receipt"] == STORED_RECEIPT
        name = job.first["event_type"]
        groups = self._groups.values()
        return any(found.is_job for group in groups for found in group.registrations(name))

    def _outcome(self, message_id: str, job: JobRows | None) -> NotCancelled | None:
        """Return ``None`` if a job that cannot run any more was cancelled."""
        if job is None:
            return None if message_id in self._deleted_timers else NotCancelled.REPLACED
        if self._is_delivered(job):
            self._in_doubt.discard(message_id)
        has_run = any(row["id"] not in self._done_before for row in self._done(job))
        if not self._is_skipped(job):
            return NotCancelled.FINISHED
        return NotCancelled.PARTLY_FINISHED if has_run else None

    def _is_for_relay(self, row: OutboxStage) -> bool:
        """Return whether a row is unsent. A connector sends every new row, whatever its status."""
        if row["status"] in (OutboxStatus.PENDING, OutboxStatus.PROCESSING):
            return self._store.mode is OutboxMode.RELAY
        return row["status"] == OutboxStatus.FAILED

    def _is_delivered(self, job: JobRows) -> bool:
        """Return whether the job has reached its groups. Each stores its deliveries at once."""
        reached = {row["consumer_group"] for row in job.deliveries}
        groups = {group for group, _ in self._subscribers_of(job)}
        if self._subscriber is not None:
            groups &= {self._group}
        return bool(reached) and groups <= reached

    def _is_skipped(self, job: JobRows) -> bool:
        if job.outbox_row is not None and job.outbox_row["status"] == OutboxStatus.SKIPPED:
            return True
        return any(row["status"] == DeliveryStatus.SKIPPED for row in self._own_deliveries(job))

    def _is_for_subscriber(self, job: JobRows) -> bool:
        if self._subscriber is None or self._own_deliveries(job):
            return True
        return (self._group, self._subscriber) in self._subscribers_of(job)

    def _is_shared(self, job: JobRows) -> bool:
        others = self._subscribers_of(job) - {(self._group, self._subscriber)}
        return self._subscriber is not None and bool(others)

    def _subscribers_of(self, job: JobRows) -> set[tuple[str, str]]:
        return self._subscribed.get(job.first["event_type"], set())

    def _own_deliveries(self, job: JobRows) -> list[DeliveryStage]:
        if self._subscriber is None:
            return job.deliveries
        own = self._group, self._subscriber
        return [row for row in job.deliveries if (row["consumer_group"], row["subscriber"]) == own]

    def _done(self, job: JobRows) -> list[DeliveryStage]:
        return [row for row in self._own_deliveries(job) if row["status"] == DeliveryStatus.DONE]

    def _count_dependents(self, subscriber: tuple[str, str]) -> int:
        group, name = subscriber
        return self._groups[group].count_dependents(name) if group in self._groups else 0

    def _locate(self, ids: Sequence[str]) -> Mapping[str, JobRows]:
        def read(connection: sa.Connection) -> dict[str, JobRows]:
            found = self._reader.locate(ids, connection)
            # Afterwards, because a job registers its subscribers in its own transaction.
            self._read_subscriptions(connection)
            return found

        return self._transactions.read(read)

    def _read_subscriptions(self, connection: sa.Connection) -> None:
        table = self._tables.subscriptions
        names = connection.scalars(sa.select(table.c.consumer_group).distinct()).all()
        self._groups = {name: SubscriptionRows(table, name).read(connection) for name in names}
        self._subscribed = defaultdict(set)
        for group in self._groups.values():
            for row in group.rows:
                self._subscribed[row["event_type"]].add((group.name, row["subscriber"]))

    def _batches(self, ids: Sequence[str]) -> Iterator[Sequence[str]]:
        for start in range(0, len(ids), self._batch_size):
            yield ids[start : start + self._batch_size]


def _reference_to(row: DeliveryStage) -> DeliveryReference:
    return {"id": row["id"], "queue_key": row["queue_key"], "message_id": row["message_id"]}


def _is_unconfirmed(row: OutboxStage) -> bool:
    return row["sent_at"] is not None and utc(row["sent_at"]) == UNCONFIRMED_AT
