"""The rows of the in-memory outbox and the ordering rules for claiming them."""

import datetime as dt
import time
from bisect import insort
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile

import attrs

from pragmatic_ddd.ports import Backlog, ClaimedMessage, OutboxEntry, OutboxMessage, OutboxStatus

_MAX_TEXT_LENGTH = 4000
# A smaller difference is ordinary time between two clock readings, not a clock change.
_CLOCK_TOLERANCE = dt.timedelta(seconds=1)
_DUE_STATES = frozenset({OutboxStatus.PENDING, OutboxStatus.PROCESSING})
_FINAL_STATES = frozenset({OutboxStatus.SENT, OutboxStatus.SKIPPED})


@attrs.define(kw_only=True, eq=False)
class OutboxRow:
    """A message and its delivery state. See ``OutboxEntry`` for the other fields.

    Attributes:
        claim_token: The claim that may record a result. A SENT row keeps its token.
        lease: The full duration of the current lease, or zero if the row is unclaimed.
        claimed_at: When the row was last claimed.
    """

    id: int
    message: OutboxMessage
    created_at: dt.datetime
    due_at: dt.datetime
    claim_token: str | None = None
    lease: dt.timedelta = dt.timedelta()
    claimed_at: dt.datetime | None = None
    status: OutboxStatus = OutboxStatus.PENDING
    attempts: int = 0
    failures: int = 0
    last_error: str | None = None
    sent_at: dt.datetime | None = None
    receipt: str | None = None

    @property
    def is_open(self) -> bool:
        """Whether the row will be sent without operator action: PENDING or PROCESSING."""
        return self.status in _DUE_STATES

    @property
    def is_unsent(self) -> bool:
        """Whether its successors have to wait for it."""
        return self.status not in _FINAL_STATES

    @property
    def is_free(self) -> bool:
        """Whether the row is PENDING, unclaimed and has never failed."""
        return self.status is OutboxStatus.PENDING and not self.failures and not self.claim_token

    @property
    def is_blocking(self) -> bool:
        """Whether the row blocks its successors: it is claimed, awaiting a retry, or FAILED."""
        return self.is_unsent and not self.is_free

    @property
    def has_owner(self) -> bool:
        """Whether the row is claimed. If it is also due, its lease has expired."""
        return self.claim_token is not None

    @property
    def is_suspect(self) -> bool:
        """Whether the row may have crashed its sender: it is claimed and has earlier attempts."""
        return self.has_owner and self.attempts > 0

    def belongs_to(self, claim_token: str) -> bool:
        """Return whether the holder of the token may record a result."""
        return self.is_open and self.claim_token == claim_token

    def claim(self, claim_token: str, now: dt.datetime, lease: dt.timedelta) -> None:
        """Claim the row. Taking over an expired lease counts as an attempt."""
        if self.claim_token is not None:
            self.attempts += 1
        self.status = OutboxStatus.PROCESSING
        self.own(claim_token, now, lease)

    def own(self, claim_token: str, now: dt.datetime, lease: dt.timedelta) -> None:
        """Start a lease without changing the status."""
        self.claim_token = claim_token
        self.lease = lease
        self.claimed_at = now
        self.due_at = now + lease

    def release(self, due_at: dt.datetime) -> None:
        """Remove the claim and make the row PENDING."""
        self.status = OutboxStatus.PENDING
        self.claim_token = None
        self.lease = dt.timedelta()
        self.due_at = due_at

    def is_ahead_of(self, now: dt.datetime) -> bool:
        """Return whether the row's creation or claim time is in the future."""
        latest = now + _CLOCK_TOLERANCE
        was_claimed_later = self.claimed_at is not None and self.claimed_at > latest
        return was_claimed_later or (self.is_free and self.created_at > latest)

    def reschedule(self, now: dt.datetime) -> None:
        """Make the row due now, or after a full lease if claimed: its owner may still be alive."""
        self.due_at = now + self.lease
        self.claimed_at = now if self.claim_token is not None else None
        self.created_at = min(self.created_at, now)

    def record_failure(self, error: str, *, counted: bool) -> None:
        """Record a failed send."""
        self.attempts += counted
        self.failures += 1
        self.last_error = storable(error)

    def claimed(
        self, deadline: float, now: dt.datetime, *, taken_over: bool = False
    ) -> ClaimedMessage:
        """Return the row as a ``ClaimedMessage`` for its owner."""
        assert self.claim_token is not None  # noqa: S101  # it was just claimed
        return ClaimedMessage(
            id=self.id,
            message=self.message,
            claim_token=self.claim_token,
            deadline=deadline,
            attempts=self.attempts,
            failures=self.failures,
            taken_over=taken_over,
            stored_at=time.monotonic() - (now - self.created_at).total_seconds(),
        )

    def entry(self) -> OutboxEntry:
        """Return a read-only snapshot of the row."""
        return OutboxEntry(
            id=self.id,
            message=self.message,
            status=self.status,
            attempts=self.attempts,
            failures=self.failures,
            last_error=self.last_error,
            created_at=self.created_at,
            due_at=self.due_at,
            sent_at=self.sent_at,
            receipt=self.receipt,
        )


def storable(text: str) -> str:
    """Escape NUL and lone surrogates and truncate the text, as a database would require."""
    clean = text.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode()
    return clean[:_MAX_TEXT_LENGTH]


def _id(row: OutboxRow) -> int:
    return row.id


@attrs.define(eq=False)
class OutboxRows:
    """Committed rows, indexed by id, message and aggregate. The caller must hold the lock."""

    _by_id: dict[int, OutboxRow] = attrs.field(factory=dict, init=False)
    _by_message: dict[str, OutboxRow] = attrs.field(factory=dict, init=False)
    _unsent: defaultdict[tuple[str, str], list[OutboxRow]] = attrs.field(
        factory=lambda: defaultdict(list), init=False
    )

    def __iter__(self) -> Iterator[OutboxRow]:
        return iter(self._by_id.values())

    def add(self, row: OutboxRow) -> None:
        """Add a committed row. Ids are assigned on insert, so they may arrive out of order."""
        self._by_id[row.id] = row
        self._by_message[row.message.message_id] = row
        insort(self._unsent[row.message.aggregate], row, key=_id)

    def find(self, row_id: int) -> OutboxRow | None:
        """Return a row by its id."""
        return self._by_id.get(row_id)

    def find_message(self, message_id: str) -> OutboxRow | None:
        """Return a row by its message id."""
        return self._by_message.get(message_id)

    def unsent_of(self, aggregate: tuple[str, str]) -> list[OutboxRow]:
        """Return the unsent rows of an aggregate, in order."""
        return list(self._unsent.get(aggregate, ()))

    def changed(self, row: OutboxRow) -> None:
        """Update the index of unsent rows after a status change."""
        lane = self._unsent[row.message.aggregate]
        if row.is_unsent and row not in lane:
            insort(lane, row, key=_id)
        if not row.is_unsent and row in lane:
            lane.remove(row)
        if not lane:
            del self._unsent[row.message.aggregate]

    def remove(self, row: OutboxRow) -> None:
        """Delete a SENT or SKIPPED row."""
        del self._by_id[row.id]
        del self._by_message[row.message.message_id]

    def unsent(self) -> Iterator[OutboxRow]:
        """Return all unsent rows."""
        for lane in self._unsent.values():
            yield from lane

    def due(self, now: dt.datetime) -> list[OutboxRow]:
        """Return the rows that are due, oldest due first."""
        due = [row for row in self.unsent() if row.is_open and row.due_at <= now]
        return sorted(due, key=lambda row: (row.due_at, row.id))

    def backlog(self, now: dt.datetime) -> Backlog:
        """Return statistics for the unsent rows."""
        rows = list(self.unsent())
        oldest = min((row.created_at for row in rows if row.is_open), default=now)
        failing = [row for row in rows if row.is_open and row.attempts and row.failures]
        oldest_failing = min((row.created_at for row in failing), default=now)
        return Backlog(
            pending=sum(row.status is OutboxStatus.PENDING for row in rows),
            processing=sum(row.status is OutboxStatus.PROCESSING for row in rows),
            failed=sum(row.status is OutboxStatus.FAILED for row in rows),
            oldest_unsent_age=max(now - oldest, dt.timedelta()),
            oldest_failing_age=max(now - oldest_failing, dt.timedelta()),
        )

    def claimable(
        self, wanted: Iterable[OutboxRow], limit: int, confirmed_token: str | None = None
    ) -> list[OutboxRow]:
        """Return up to ``limit`` of the wanted rows that can be claimed without reordering.

        A row is selected only after all older unsent rows of its aggregate, and only if none of
        them is blocking. Rows with an expired lease are not mixed with other rows, and are returned
        alone if they have earlier attempts. Rows with ``confirmed_token`` count as SENT.
        """
        taken: list[OutboxRow] = []
        cursors = _Cursors(self._unsent, confirmed_token)
        passed_over: set[OutboxRow] = set()
        for row in wanted:
            if not self._is_next(row, cursors):
                passed_over.add(row)
            elif row.is_suspect:
                if not taken:
                    return [row]
            elif not taken or row.has_owner == taken[0].has_owner:
                self._take_with_successors(row, passed_over, cursors, taken)
            if len(taken) >= limit:
                return taken[:limit]
        return taken

    def _take_with_successors(
        self,
        row: OutboxRow,
        passed_over: set[OutboxRow],
        cursors: _Cursors,
        taken: list[OutboxRow],
    ) -> None:
        """Select a row and the successors that were passed over because they were due earlier."""
        lane = self._unsent[row.message.aggregate]
        for other in lane[cursors.next_of(row.message.aggregate) :]:
            was_met = other is row or other in passed_over
            if not was_met or other.has_owner != row.has_owner or not self._is_next(other, cursors):
                break
            taken.append(other)
            cursors.advance(row.message.aggregate)

    def _is_next(self, row: OutboxRow, cursors: _Cursors) -> bool:
        lane = self._unsent[row.message.aggregate]
        index, first = (
            cursors.next_of(row.message.aggregate),
            cursors.first_of(row.message.aggregate),
        )
        is_blocked = index > first and lane[first].is_blocking
        return not is_blocked and index < len(lane) and lane[index] is row


@attrs.define(eq=False)
class StagedRows:
    """The rows inserted by an open transaction."""

    committed: OutboxRows
    rows: list[OutboxRow] = attrs.field(factory=list, init=False)

    def apply(self) -> None:
        """Add the rows to the committed rows."""
        for row in self.rows:
            self.committed.add(row)

    def undo(self) -> None:
        """Do nothing, because the rows were never visible. Their ids are not reused."""


@attrs.define(eq=False)
class _Cursors:
    """The progress of one claim through the unsent rows of each aggregate."""

    _unsent: Mapping[tuple[str, str], Sequence[OutboxRow]]
    _confirmed_token: str | None
    _first: dict[tuple[str, str], int] = attrs.field(factory=dict, init=False)
    _next: dict[tuple[str, str], int] = attrs.field(factory=dict, init=False)

    def first_of(self, aggregate: tuple[str, str]) -> int:
        """Return the index of the first row that does not count as SENT."""
        if aggregate not in self._first:
            confirmed = takewhile(self._is_confirmed, self._unsent[aggregate])
            self._first[aggregate] = sum(1 for _ in confirmed)
        return self._first[aggregate]

    def next_of(self, aggregate: tuple[str, str]) -> int:
        """Return the index of the first row that has not been selected."""
        return self._next.get(aggregate, self.first_of(aggregate))

    def advance(self, aggregate: tuple[str, str]) -> None:
        """Mark the next row as selected."""
        self._next[aggregate] = self.next_of(aggregate) + 1

    def _is_confirmed(self, row: OutboxRow) -> bool:
        return row.claim_token is not None and row.claim_token == self._confirmed_token
