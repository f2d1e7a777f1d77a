"""An in-memory outbox store with the same states and ordering rules as the database store."""

import datetime as dt
import itertools
import secrets
import time
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd.application.clock import SystemClock
from pragmatic_ddd.application.inputs.arguments import (
    check_count,
    check_non_blank,
    check_type,
    checked_ids,
    implements,
    of_type,
)
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import (
    Backlog,
    ClaimedMessage,
    Delivered,
    FailedTry,
    IClock,
    OutboxEntry,
    OutboxMessage,
    OutboxStatus,
    Reservation,
    StoredMessage,
)
from pragmatic_ddd.ports.outbox import batch_cutoff
from pragmatic_ddd_local.outbox_rows import OutboxRow, OutboxRows, StagedRows, storable
from pragmatic_ddd_local.transactions import InMemoryTransactionOperations

_MAX_POSTPONEMENT = dt.timedelta(hours=1)
_MIN_POSTPONEMENT = dt.timedelta(seconds=1)
_MAX_RECEIPT_LENGTH = 500
_DEAD = frozenset({OutboxStatus.FAILED})
_DEAD_OR_SKIPPED = frozenset({OutboxStatus.FAILED, OutboxStatus.SKIPPED})


@attrs.define(eq=False)
class InMemoryOutboxStore:
    """An outbox store for tests and prototypes. Messages are lost when the process exits.

    Attributes:
        clock: The clock for leases, retries and ages.
        transactions: Runs the transactions that ``store`` joins.
        monotonic: The clock for claim deadlines, in seconds.
    """

    clock: IClock = attrs.field(factory=SystemClock, validator=implements(IClock))
    transactions: InMemoryTransactionOperations = attrs.field(
        factory=InMemoryTransactionOperations, validator=of_type(InMemoryTransactionOperations)
    )
    monotonic: Callable[[], float] = attrs.field(default=time.monotonic, kw_only=True)
    _rows: OutboxRows = attrs.field(factory=OutboxRows, init=False, repr=False)
    _ids: "itertools.count[int]" = attrs.field(factory=lambda: itertools.count(1), init=False)
    _horizon: dt.timedelta = attrs.field(default=_MAX_POSTPONEMENT, init=False)

    def store(
        self, messages: Sequence[OutboxMessage], *, reservation: Reservation | None = None
    ) -> list[StoredMessage]:
        if not messages:
            return []
        return self.transactions.execute(lambda: self._store(messages, reservation))

    @property
    def settles_beside_claims(self) -> bool:
        return False  # claims and result writes share one lock

    def claim_pending(
        self, *, batch_size: int, lease: dt.timedelta, confirmed_token: str | None = None
    ) -> list[ClaimedMessage]:
        check_count("batch_size", batch_size)
        with self.transactions.lock:
            due = self._rows.due(self.clock.now())
            taken = self._rows.claimable(due, batch_size, confirmed_token)
            cutoff = batch_cutoff(len(row.message.payload) for row in taken)
            return self._claim_rows(taken[:cutoff], lease)

    def claim(self, ids: Sequence[int], *, lease: dt.timedelta) -> list[ClaimedMessage]:
        with self.transactions.lock:
            found = [self._rows.find(row_id) for row_id in sorted(set(ids))]
            free = [row for row in found if row is not None and row.is_free]
            return self._claim_rows(self._rows.claimable(free, max(1, len(free))), lease)

    def unclaimed(self, ids: Sequence[int]) -> set[int]:
        with self.transactions.lock:
            found = [self._rows.find(row_id) for row_id in set(ids)]
            return {row.id for row in found if row is not None and row.is_free}

    def mark_sent(self, delivered: Sequence[Delivered]) -> int:
        with self.transactions.lock:
            return sum(self._mark_sent(sent) for sent in delivered)

    def release(self, claimed: Sequence[ClaimedMessage]) -> int:
        with self.transactions.lock:
            owned = [row for claim in claimed if (row := self._owned(claim)) is not None]
            for row in owned:
                row.release(self.clock.now())
            return len(owned)

    def retry_later(self, failed: Sequence[FailedTry]) -> int:
        with self.transactions.lock:
            return sum(self._fail(failure, OutboxStatus.PENDING) for failure in failed)

    def mark_failed(self, failed: Sequence[FailedTry]) -> int:
        with self.transactions.lock:
            return sum(self._fail(failure, OutboxStatus.FAILED) for failure in failed)

    def reschedule(self) -> int:
        with self.transactions.lock:
            now = self.clock.now()
            return _reschedule_stranded(self._rows, now, self._horizon) + _postpone_blocked(
                self._rows, now
            )

    def next_due_in(self) -> dt.timedelta | None:
        with self.transactions.lock:
            now = self.clock.now()
            waits = [
                row.due_at - now for row in self._rows.unsent() if row.is_open and row.due_at > now
            ]
            return min(waits, default=None)

    def backlog(self) -> Backlog:
        with self.transactions.lock:
            return self._rows.backlog(self.clock.now())

    def list_failed(self, *, limit: int = 100, after_id: int = 0) -> list[OutboxEntry]:
        check_count("limit", limit)
        check_type("after_id", after_id, int)
        with self.transactions.lock:
            return [row.entry() for row in _dead_letters(self._rows, after_id=after_id)[:limit]]

    def find(self, message_id: str) -> OutboxEntry | None:
        check_type("message_id", message_id, str)
        with self.transactions.lock:
            row = self._rows.find_message(message_id)
            return None if row is None else row.entry()

    def messages(self) -> list[OutboxMessage]:
        """Return every committed message that is not yet purged, in order; for tests."""
        with self.transactions.lock:
            return [row.message for row in sorted(self._rows, key=lambda row: row.id)]

    def replay(self, message_ids: Sequence[str], *, out_of_order: bool = False) -> int:
        ids = checked_ids("message_ids", message_ids)
        with self.transactions.lock:
            return _replay(self._rows, ids, self.clock.now(), also_skipped=out_of_order)

    def skip(self, message_ids: Sequence[str], *, by: str, reason: str) -> int:
        ids = checked_ids("message_ids", message_ids)
        check_non_blank("by", by)
        check_non_blank("reason", reason)
        with self.transactions.lock:
            return _skip(self._rows, ids, self.clock.now(), by=by, reason=reason)

    def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
        check_type("older_than", older_than, dt.timedelta)
        check_count("batch_size", batch_size)
        with self.transactions.lock:
            last = self.clock.now() - older_than
            ended = [row for row in self._rows if row.sent_at is not None and row.sent_at <= last]
            for row in ended[:batch_size]:
                self._rows.remove(row)
            return len(ended[:batch_size])

    def _store(
        self, messages: Sequence[OutboxMessage], reservation: Reservation | None
    ) -> list[StoredMessage]:
        transaction = self.transactions.current
        assert transaction is not None  # noqa: S101  # execute() has opened one
        begun = self.monotonic()
        with self.transactions.lock:
            self._check_new(messages)
            staged = transaction.staged_for(self, lambda: StagedRows(self._rows))
            return [self._insert(message, reservation, staged, begun) for message in messages]

    def _check_new(self, messages: Sequence[OutboxMessage]) -> None:
        seen = {row.message.message_id for row in self._uncommitted()}
        for message in messages:
            if message.message_id in seen or self._rows.find_message(message.message_id):
                raise OutboxStoreError(f"message {message.message_id} is already stored")
            seen.add(message.message_id)

    def _insert(
        self,
        message: OutboxMessage,
        reservation: Reservation | None,
        staged: StagedRows,
        begun: float,
    ) -> StoredMessage:
        now = self.clock.now()
        row = OutboxRow(id=next(self._ids), message=message, created_at=now, due_at=now)
        claim = None
        if reservation is not None and self._can_claim_on_insert(message, reservation):
            row.own(reservation.claim_token, now, reservation.grace)
            self._horizon = max(self._horizon, reservation.grace)
            claim = row.claimed(begun + reservation.grace.total_seconds(), now)
        staged.rows.append(row)
        return StoredMessage(id=row.id, message=message, claim=claim)

    def _can_claim_on_insert(self, message: OutboxMessage, reservation: Reservation) -> bool:
        older = [*self._rows.unsent_of(message.aggregate)]
        older += [row for row in self._uncommitted() if row.message.aggregate == message.aggregate]
        return message.aggregate_version is not None and all(
            row.claim_token == reservation.claim_token for row in older
        )

    def _uncommitted(self) -> list[OutboxRow]:
        current = self.transactions.current
        transactions = self.transactions.others() + ([] if current is None else [current])
        staged = [transaction.peek(self) for transaction in transactions]
        return [row for writes in staged if isinstance(writes, StagedRows) for row in writes.rows]

    def _claim_rows(self, rows: Sequence[OutboxRow], lease: dt.timedelta) -> list[ClaimedMessage]:
        token = secrets.token_hex(16)
        deadline = self.monotonic() + lease.total_seconds()
        now = self.clock.now()
        self._horizon = max(self._horizon, lease)
        claims = []
        for row in rows:
            was_owned = row.claim_token is not None
            row.claim(token, now, lease)
            claims.append(row.claimed(deadline, now, taken_over=was_owned))
        return claims

    def _owned(self, claimed: ClaimedMessage) -> OutboxRow | None:
        row = self._rows.find(claimed.id)
        return row if row is not None and row.belongs_to(claimed.claim_token) else None

    def _mark_sent(self, delivered: Delivered) -> bool:
        row = self._rows.find(delivered.claimed.id)
        if row is None or row.claim_token != delivered.claimed.claim_token:
            return False
        if row.is_open:
            row.status = OutboxStatus.SENT
            row.last_error = None
            row.sent_at = self.clock.now()
            row.receipt = storable(delivered.receipt)[:_MAX_RECEIPT_LENGTH]
            self._rows.changed(row)
        return row.status is OutboxStatus.SENT

    def _fail(self, failed: FailedTry, status: OutboxStatus) -> bool:
        row = self._owned(failed.claimed)
        if row is None:
            return False
        row.record_failure(failed.error, counted=failed.counted)
        row.release(self.clock.now() + failed.retry_in)
        row.status = status
        self._horizon = max(self._horizon, failed.retry_in)
        return True


def _reschedule_stranded(rows: OutboxRows, now: dt.datetime, horizon: dt.timedelta) -> int:
    """Reschedule rows that a clock change left in the future, and return their number."""
    latest = now + horizon
    stranded = [
        row
        for row in rows.unsent()
        if row.is_open and row.due_at > now and (row.due_at > latest or row.is_ahead_of(now))
    ]
    for row in stranded:
        row.reschedule(now)
    return len(stranded)


def _postpone_blocked(rows: OutboxRows, now: dt.datetime) -> int:
    """Postpone due rows that a dead letter blocks, and return their number."""
    moved = 0
    for row in rows.due(now):
        if row.is_free and _waits_behind_a_dead_letter(rows, row):
            waited = max(now - row.created_at, _MIN_POSTPONEMENT)
            row.due_at = now + min(waited, _MAX_POSTPONEMENT)
            moved += 1
    return moved


def _wake_successors(rows: OutboxRows, aggregate: tuple[str, str], now: dt.datetime) -> None:
    """Make an aggregate's postponed rows due after their blocking row is replayed or skipped."""
    for row in rows.unsent_of(aggregate):
        if row.is_free:
            row.due_at = min(row.due_at, now)


def _waits_behind_a_dead_letter(rows: OutboxRows, row: OutboxRow) -> bool:
    lane = rows.unsent_of(row.message.aggregate)
    return any(other.status is OutboxStatus.FAILED and other.id < row.id for other in lane)


def _dead_letters(rows: OutboxRows, *, after_id: int) -> list[OutboxRow]:
    """Return the dead letters after ``after_id``, ordered by id."""
    failed = [
        row for row in rows.unsent() if row.status is OutboxStatus.FAILED and row.id > after_id
    ]
    return sorted(failed, key=lambda row: row.id)


def _replay(
    rows: OutboxRows, message_ids: Sequence[str], now: dt.datetime, *, also_skipped: bool
) -> int:
    """Reset dead letters, make them and their successors due, and return the number reset."""
    found = _in_states(rows, message_ids, _DEAD_OR_SKIPPED if also_skipped else _DEAD)
    for row in found:
        row.attempts = row.failures = 0
        row.sent_at = None
        row.release(now)
        rows.changed(row)
        _wake_successors(rows, row.message.aggregate, now)
    return len(found)


def _skip(
    rows: OutboxRows, message_ids: Sequence[str], now: dt.datetime, *, by: str, reason: str
) -> int:
    """Mark dead letters SKIPPED, make their successors due, and return the number skipped."""
    found = _in_states(rows, message_ids, _DEAD)
    for row in found:
        row.status = OutboxStatus.SKIPPED
        row.sent_at = now
        failure = row.last_error or "no error"
        row.last_error = storable(f"skipped by {by}: {reason}; it had failed: {failure}")
        rows.changed(row)
        _wake_successors(rows, row.message.aggregate, now)
    return len(found)


def _in_states(
    rows: OutboxRows, message_ids: Sequence[str], states: frozenset[OutboxStatus]
) -> list[OutboxRow]:
    found = [rows.find_message(message_id) for message_id in dict.fromkeys(message_ids)]
    return [row for row in found if row is not None and row.status in states]
