"""Erases the content of an aggregate's rows. The rows stay, so duplicates are still recognized.

No lock covers all the tables, and an event can be copied meanwhile: a timer fires, a row is
archived or inserted again for a connector, or a saga keeps an early event. An erasure therefore
repeats until a new search finds nothing. Every step is idempotent.
"""

import functools
import time
from collections import Counter
from collections.abc import Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.errors import UnfinishedWorkError
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.deliveries.early_commits import EarlyCommits
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference
from pragmatic_ddd_sqlalchemy.operations.history.aggregate_rows import (
    AggregateRows,
    AggregateSearch,
    FoundDelivery,
    FoundEvent,
    in_parts,
)
from pragmatic_ddd_sqlalchemy.operations.timer_operations import TimerOperations
from pragmatic_ddd_sqlalchemy.read_models.states import find_read_model_table, wait_for_batches
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.tables import ERASED, UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_MAX_PASSES = 5
_CLAIM_TIMEOUT_SECONDS = 10.0
_CLAIM_RETRY_SECONDS = 0.05
_NOT_ERASED = (
    "messages and dead letters in brokers, and other services' copies",
    "logs and traces",
    "backups and the database's transaction log",
    "your own tables, including read models and the state of sagas",
    "data that was copied into the events or timers of other aggregates and sagas",
    "identifiers: the aggregate id, message ids, and the keys and correlation ids of sagas",
)


@attrs.frozen(kw_only=True)
class ErasureReport:
    """What an erasure has removed, or in a dry run would remove.

    Attributes:
        is_known: Whether any table has a row of the aggregate, even one with nothing to erase.
        rows: For each table that was searched, the number of rows with something to erase.
        unfinished: Describes the work that only ``discard_unfinished`` removes.
        not_erased: Describes the places that the library cannot reach.
        aggregate_id: The id as it is stored, which for a UUID may differ from the given spelling.
    """

    is_known: bool
    rows: Mapping[str, int]
    unfinished: tuple[str, ...]
    not_erased: tuple[str, ...] = _NOT_ERASED
    aggregate_id: str = ""


@attrs.frozen(kw_only=True)
class Erasure:
    """One erasure. ``note`` replaces the error in the rows that end as SKIPPED."""

    search: AggregateSearch
    transactions: StoreTransactions
    timers: TimerOperations
    note: str
    discards_unfinished: bool

    def run(self, *, dry_run: bool) -> ErasureReport:
        """See ``HistoryOperations.erase``."""
        found = self._find()
        self._check_finished(found, "nothing was erased")
        report = self._report(found)
        if dry_run:
            return report
        for _ in range(_MAX_PASSES):
            self._erase(found)
            found = self._find()
            if not any(self._report(found).rows.values()):
                return report
            self._check_finished(found, "the erasure is incomplete")
        raise UnfinishedWorkError(
            f"the erasure of {self._subject} is incomplete, because it keeps getting new events or "
            "a database policy protects its rows: remove the cause, and erase again"
        )

    def _erase(self, found: AggregateRows) -> None:
        # Sources come before their copies, which could otherwise be made again.
        self.timers._delete([timer["message_id"] for timer in found.timers], note=None)  # noqa: SLF001
        records = self.search.timers.cancellations
        for ids in in_parts([timer["message_id"] for timer in found.cancelled_timers]):
            self.transactions.write(functools.partial(records.delete, ids=ids))
        self._erase_outbox(found.outbox)
        if found.archive is not None:
            self.transactions.write(functools.partial(self._erase_archive, found.archive))
        if found.is_durable:
            if found.outbox or found.archived:
                self.transactions.write(self._wait_for_loaders)
            self._skip_deliveries(found.deliveries)
            early_commits = EarlyCommits(self.search.timers.tables)
            for deliveries in in_parts(found.deliveries):
                self.transactions.write(functools.partial(early_commits.fence, deliveries))
            for deliveries in in_parts([row for row in found.deliveries if row["has_content"]]):
                self.transactions.write(functools.partial(self._erase_deliveries, deliveries))

    @property
    def _subject(self) -> str:
        return f"{self.search.aggregate_type} {short_repr(self.search.aggregate_id)}".strip()

    @property
    def _erased_event(self) -> dict[str, str]:
        return {"status": "SKIPPED", "payload": ERASED, "headers": ERASED, "last_error": self.note}

    def _find(self) -> AggregateRows:
        return self.transactions.read(functools.partial(self.search.run, scans_unhandled=True))

    def _check_finished(self, found: AggregateRows, outcome: str) -> None:
        if not self.discards_unfinished and (unfinished := _unfinished(found)):
            fix = "pass discard_unfinished=True"
            raise UnfinishedWorkError(
                f"{self._subject} has unfinished work, so {outcome}: {'; '.join(unfinished)}. "
                f"Erase again when it has finished, or {fix}"
            ).with_fix(fix, command_line="pass --discard-unfinished")

    def _report(self, found: AggregateRows) -> ErasureReport:
        tables = self.search.timers.tables
        rows = {self.transactions.table.fullname: sum(row["has_content"] for row in found.outbox)}
        if found.archive is not None:
            rows[found.archive.fullname] = sum(row["has_content"] for row in found.archived)
        if found.is_durable:
            rows[tables.deliveries.fullname] = sum(row["has_content"] for row in found.deliveries)
            rows[tables.timers.fullname] = len(found.timers)
        if found.cancelled_timers:
            rows[self.search.timers.cancellations.table.fullname] = len(found.cancelled_timers)
        return ErasureReport(
            is_known=any(rows.values()) or any((found.outbox, found.archived, found.deliveries)),
            rows=rows,
            unfinished=_unfinished(found),
            aggregate_id=self.search.aggregate_id,
        )

    def _erase_outbox(self, events: Sequence[FoundEvent]) -> None:
        # Newest first, because erasing a dead letter releases its successors.
        for row_ids in in_parts([row["id"] for row in reversed(events) if row["has_content"]]):
            deadline = time.monotonic() + _CLAIM_TIMEOUT_SECONDS
            while not self.transactions.write(functools.partial(self._erase_unclaimed, row_ids)):
                if time.monotonic() >= deadline:
                    raise UnfinishedWorkError(
                        f"the erasure of {self._subject} is incomplete, because a process is "
                        "sending its events: erase again when it has finished or its lease has "
                        "expired"
                    )
                time.sleep(_CLAIM_RETRY_SECONDS)

    def _erase_unclaimed(self, row_ids: Sequence[int], connection: sa.Connection) -> bool:
        """Return whether no row is claimed. Its holder would still deliver it from memory."""
        table = self.transactions.table
        now = database_time(connection, table)
        chosen = [table.c.id.in_(row_ids), self.search.owns(table)]
        is_finished = table.c.sent_at < UNCONFIRMED_AT
        if not self.discards_unfinished:  # the row may have been resent since the search
            chosen.append(is_finished)
        is_claimed = sa.and_(
            table.c.sent_at.is_(None), table.c.claim_token.is_not(None), table.c.due_at > now
        )
        sent_at = sa.case((is_finished, table.c.sent_at), else_=now)  # starts the retention
        update = sa.update(table).where(*chosen, ~is_claimed)
        connection.execute(update.values(**self._erased_event, claim_token=None, sent_at=sent_at))
        return connection.scalar(sa.select(table.c.id).where(*chosen, is_claimed).limit(1)) is None

    def _erase_archive(self, archive: sa.Table, connection: sa.Connection) -> None:
        update = sa.update(archive).where(self.search.owns(archive), archive.c.headers != ERASED)
        connection.execute(update.values(self._erased_event))

    def _wait_for_loaders(self, connection: sa.Connection) -> None:
        """The next search must see the payloads that a read model's loader is just inserting."""
        if (table := find_read_model_table(self.search.timers.tables, connection)) is not None:
            wait_for_batches(connection, table)

    def _skip_deliveries(self, deliveries: Sequence[FoundDelivery]) -> None:
        """Skip successors and dependents first, or skipping the others would let them run."""
        unfinished: dict[SubscriberSql, list[DeliveryReference]] = {}
        for row in reversed(deliveries):
            if row["status"] in UNFINISHED:
                reference = DeliveryReference(
                    id=row["id"], queue_key=row["queue_key"], message_id=row["message_id"]
                )
                unfinished.setdefault(self._subscriber_of(row), []).append(reference)
        for subscriber in sorted(unfinished, key=self._count_dependents):
            changes = DeliveryChanges(self.transactions, subscriber)
            for rows in in_parts(unfinished[subscriber]):
                changes.skip(self.note, rows, only_failed=False)

    def _count_dependents(self, subscriber: SubscriberSql) -> int:
        subscriptions = SubscriptionRows(subscriber.tables.subscriptions, subscriber.group)
        return self.transactions.read(subscriptions.read).count_dependents(subscriber.name)

    def _erase_deliveries(self, rows: Sequence[FoundDelivery], connection: sa.Connection) -> None:
        subscriptions = self.search.timers.tables.subscriptions
        # Nothing records which event has paused a subscriber. Its next probe stores a new error.
        paused = sa.update(subscriptions).where(subscriptions.c.pause_error.is_not(None))
        for subscriber in {self._subscriber_of(row) for row in rows}:
            of_subscriber = paused.where(subscriber.owns(subscriptions))
            connection.execute(of_subscriber.values(pause_error="(erased)"))
        table = self.search.timers.tables.deliveries
        update = sa.update(table).where(
            table.c.id.in_([row["id"] for row in rows]),
            table.c.message_id.in_([row["message_id"] for row in rows]),  # a failover reuses ids
            table.c.seq.is_(None),
        )
        note = sa.case((table.c.status == "SKIPPED", self.note))
        emptied = dict.fromkeys(("payload", "headers", "traceback", "saga_key"))
        connection.execute(update.values(**emptied, last_error=note))

    def _subscriber_of(self, row: FoundDelivery) -> SubscriberSql:
        return SubscriberSql(self.search.timers.tables, row["consumer_group"], row["subscriber"])


def _unfinished(found: AggregateRows) -> tuple[str, ...]:
    counts: Counter[str] = Counter()
    for event in found.outbox:
        if event["status"] not in (OutboxStatus.SENT, OutboxStatus.SKIPPED):
            counts[f"{event['status']} in the outbox"] += 1
        elif event["sent_at"] is not None and utc(event["sent_at"]) == UNCONFIRMED_AT:
            counts["unconfirmed in the outbox, which the connector sends even if erased"] += 1
    for delivery in found.deliveries:
        if delivery["status"] in UNFINISHED:
            subscriber = f"{delivery['subscriber']} of group {delivery['consumer_group']}"
            counts[f"{delivery['status']} for subscriber {subscriber}"] += 1
    for timer in found.timers:
        counts[f"waiting as a timer of {timer['aggregate_type']}"] += 1
    return tuple(
        f"{count} {'event' if count == 1 else 'events'} {state}" for state, count in counts.items()
    )
