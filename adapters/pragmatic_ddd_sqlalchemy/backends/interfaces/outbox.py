"""The interface that each database implements for the outbox, and the code that they share.

The text of a statement does not depend on the number of rows: a batch is passed as one JSON
parameter, ``:batch``. Statements named ``lock_*`` skip rows that another transaction has locked,
except ``lock_dead_letters``, which waits.

Rows are claimed by due time. The statements that make a row due at once set that time back by
``backdating`` seconds, so that the row passes large commits; see ``store.priority``.
"""

import functools
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.ports.outbox_message import Reservation
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import index_name
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render
from pragmatic_ddd_sqlalchemy.rows import CLAIMED_COLUMNS, ENTRY_COLUMNS, Row, as_json


class LockedRow(NamedTuple):
    """A row that the open transaction has locked.

    Attributes:
        id: The row id.
        aggregate_type: Identifies the aggregate, together with ``aggregate_id``.
        due_at: The due time, as the database returned it.
        lease_expired: Whether the row had a claim that expired.
        tried: Whether an earlier attempt was counted.
        payload_bytes: The payload size, or 0 for a claim by id, which has no byte limit.
        claimed: The ``CLAIMED_COLUMNS`` and the age, on databases whose UPDATE cannot return them.
    """

    id: int
    aggregate_type: str
    aggregate_id: str
    due_at: Any
    lease_expired: bool
    tried: bool
    payload_bytes: int
    claimed: Row = ()


class LockedAggregate(NamedTuple):
    """An aggregate with locked rows.

    Attributes:
        aggregate_type: Identifies the aggregate, together with ``aggregate_id``.
        top: The highest id among its locked rows.
        due_at: The earliest due time among its locked rows.
    """

    aggregate_type: str
    aggregate_id: str
    top: int
    due_at: Any


@attrs.frozen
class Locked:
    """The rows that the open transaction has locked."""

    rows: Sequence[LockedRow]

    # Computed lazily: PostgreSQL needs them only in the rare case that some rows cannot be claimed.

    @property
    def aggregates(self) -> Sequence[LockedAggregate]:
        """The aggregates that the rows belong to."""
        return self._by_aggregate[0]

    @property
    def aggregate_indexes(self) -> Sequence[int]:
        """For each row, the index of its aggregate in ``aggregates``."""
        return self._by_aggregate[1]

    @functools.cached_property
    def _by_aggregate(self) -> tuple[Sequence[LockedAggregate], Sequence[int]]:
        index_of: dict[tuple[str, str], int] = {}
        tops: list[int] = []
        due: list[Any] = []
        aggregate_indexes: list[int] = []
        for row_id, kind, key, due_at, *_ in self.rows:
            index = index_of.setdefault((kind, key), len(tops))
            if index == len(tops):
                tops.append(row_id)
                due.append(due_at)
            else:
                tops[index] = max(tops[index], row_id)
                due[index] = min(due[index], due_at)
            aggregate_indexes.append(index)
        aggregates = [
            LockedAggregate(kind, key, top, due_at)
            for (kind, key), top, due_at in zip(index_of, tops, due, strict=True)
        ]
        return aggregates, aggregate_indexes


def aggregates_json(locked: Locked) -> str:
    """Encode the locked aggregates as one parameter. ``place`` is each one's index."""
    return as_json(
        [
            {
                "place": index,
                "aggregate_type": aggregate.aggregate_type,
                "aggregate_id": aggregate.aggregate_id,
                "top": aggregate.top,
                "due_at": str(aggregate.due_at),
            }
            for index, aggregate in enumerate(locked.aggregates)
        ]
    )


@attrs.frozen(kw_only=True)
class Statements[T]:
    """The statements that are used in the same way on every database.

    Attributes:
        lock_due: Selects the first ``limit`` due rows without an older blocking row, as
            ``LockedRow``. Rows with the token ``confirmed`` count as SENT.
        lock_ids: Selects rows by id that are unclaimed and have never failed.
        unclaimed: Selects the same ids, including locked rows.
        find_sendable: Selects one of the given ids whose row is the oldest unsent row of its
            aggregate, and has never failed. It may be claimed.
        lock_stragglers: Selects up to ``limit`` unclaimed rows that are due later than a newer row
            of their aggregate, with the ``due_at`` of that newer row.
        move_due: Sets ``due_at``.
        lock_due_jobs: Like ``lock_due``, but only the jobs whose names are in ``batch``. It leaves
            out an aggregate whose oldest unsent row is not one, because its jobs must wait.
        lock_due_again: Selects, among ``limit`` blocking rows, the retries and expired claims that
            have become due in the last ``backdating`` seconds.
        backdate: Moves ``due_at`` back by ``backdating`` seconds, by id.
        mark_sent: Fenced. A row that is already SENT with the same token is not changed.
        release: Fenced.
        count_attempt: Fenced. Adds one attempt.
        retry_later: Fenced. The delay is capped at ``horizon``.
        mark_failed: Fenced. The first step of ``dead_letter``.
        find_reschedulable: Locks nothing. Returns an id or NULL each for rows that are ``due``,
            ``beyond_horizon`` and ``future_dated``; see the next statements.
        lock_blocked: Selects, among the first ``limit`` due rows, those that a FAILED row blocks.
        lock_blockers: Locks the FAILED rows of the given aggregates against a replay or skip.
        postpone: Postpones rows by id.
        lock_beyond_horizon: Selects rows due beyond ``horizon``, after the clock stepped back.
        lock_future_dated: Selects, among the next ``limit`` rows to become due, those created or
            claimed in the future. This detects smaller clock steps.
        reset_due: Makes such rows due now or, if they are claimed, after one lease.
        next_due: Returns the seconds until the next row becomes due.
        backlog: Returns the counts by status, the age of the oldest row in seconds, and whether
            any row is unconfirmed.
        list_failed: Takes ``after_id`` and ``limit``.
        find: Takes ``message_id``.
        lock_dead_letters: Selects FAILED rows by message id; SKIPPED too with ``also_skipped``.
        replay: Resets rows to PENDING by id.
        skip: Sets rows to SKIPPED by id. Takes ``note``.
        lock_postponed: Selects the unclaimed rows of the given aggregates that are not yet due.
        find_postponed: Selects one such row, even if it is locked.
        wake: Makes rows due by id.
        lock_purgeable: Selects up to ``limit`` rows sent or skipped at least ``older_than`` seconds
            ago, with their receipts.
        delete: Deletes rows by id.
    """

    lock_due: T
    lock_due_jobs: T
    lock_ids: T
    unclaimed: T
    find_sendable: T
    lock_stragglers: T
    move_due: T
    lock_due_again: T
    backdate: T
    mark_sent: T
    release: T
    count_attempt: T
    retry_later: T
    mark_failed: T
    find_reschedulable: T
    lock_blocked: T
    lock_blockers: T
    postpone: T
    lock_beyond_horizon: T
    lock_future_dated: T
    reset_due: T
    next_due: T
    backlog: T
    list_failed: T
    find: T
    lock_dead_letters: T
    replay: T
    skip: T
    lock_postponed: T
    find_postponed: T
    wake: T
    lock_purgeable: T
    delete: T


def names_of(
    table: sa.Table, dialect: sa.Dialect, backdating: int = 0
) -> dict[str, str | sa.Table]:
    """Return the table, its quoted index names and the backdating in seconds, by placeholder."""
    preparer = dialect.identifier_preparer
    names = {
        suffix: preparer.quote(index_name(table, suffix))
        for suffix in ("due", "unsent", "hindered", "ended", "message_id")
    }
    return {
        "outbox": table,
        "backdating": str(backdating),
        "claimed_columns": ", ".join(f"o.{column}" for column in CLAIMED_COLUMNS),
        "entry_columns": ", ".join(f"o.{column}" for column in ENTRY_COLUMNS),
        **{placeholder: name.replace(":", r"\:") for placeholder, name in names.items()},
    }


def render_all(texts: Statements[str], names: Mapping[str, str | sa.Table]) -> Statements[Sql]:
    """Replace the placeholders in every statement."""
    fields = attrs.asdict(texts)
    return Statements(**{field: render(text, names) for field, text in fields.items()})


@attrs.frozen(kw_only=True)
class Inserted:
    """A row that has just been inserted."""

    id: int
    owned: bool
    default_schema: str | None = None  # of the connection; SQLite has none


class IOutboxDialect(Protocol):
    """The SQL for one outbox table on one kind of database.

    Attributes:
        statements: The statements that are used in the same way on every database.
        lock_due_from: Like ``lock_due``, but only for rows due at ``:due_from`` or later that are
            unclaimed and have never failed, whether or not an older row blocks them. ``None`` if
            resuming gains nothing on this database.
        find_due: Returns the id of a due row, even a locked or blocked one, or NULL. It locks no
            row, but fails where ``lock_due`` would, as on a read-only server. ``None`` if it would
            be no cheaper than a claim.
        claim_one: Claims a row by ``id`` and ``message_id`` if it is unclaimed, has never failed,
            is not locked, and is the oldest unsent row of its aggregate. It needs no transaction.
            ``None`` if most rows are claimed on insert.
    """

    @property
    @abstractmethod
    def statements(self) -> Statements[Sql]: ...

    @property
    @abstractmethod
    def lock_due_from(self) -> Sql | None: ...

    @property
    @abstractmethod
    def find_due(self) -> Sql | None: ...

    @property
    @abstractmethod
    def claim_one(self) -> Sql | None: ...

    @abstractmethod
    def insert(
        self,
        connection: sa.Connection,
        rows: Sequence[dict[str, Any]],
        reservation: Reservation | None,
        backdating: int = 0,
    ) -> dict[str, Inserted]:
        """Insert rows in order in the open transaction, and claim those that are eligible.

        The other rows are due ``backdating`` seconds before their creation.

        Returns:
            For each message id, the row id and whether the row was claimed on insert.
        """

    @abstractmethod
    def insert_unconfirmed(
        self, connection: sa.Connection, rows: Sequence[dict[str, Any]]
    ) -> dict[str, Inserted]:
        """Like ``insert``, but for a connector: as SENT at ``UNCONFIRMED_AT``."""

    @abstractmethod
    def take(
        self,
        connection: sa.Connection,
        locked: Locked,
        *,
        claim_token: str,
        lease_seconds: float,
        confirmed_token: str,
    ) -> Sequence[Row]:
        """Claim the locked rows that would not overtake an unsent row, as PROCESSING.

        This must run as a separate statement after the lock, so that it gets a new snapshot. Rows
        with ``confirmed_token`` count as SENT. Pass ``NO_TOKEN`` if there are none.

        Returns:
            The ``CLAIMED_COLUMNS`` of each claimed row after the update, then its age in seconds.
        """

    @abstractmethod
    def can_dead_letter_at_once(self, failures: Sequence[dict[str, Any]]) -> bool:
        """Return whether ``dead_letter`` takes a single statement for these rows."""

    @abstractmethod
    def dead_letter(self, connection: sa.Connection, failures: Sequence[dict[str, Any]]) -> int:
        """Mark rows FAILED, fenced by claim token, and postpone the unlocked rows that they block.

        Args:
            connection: Needs an open transaction, unless ``can_dead_letter_at_once``.
            failures: The ``id``, ``claim_token``, ``error`` and ``counted`` of each row.

        Returns:
            The number of rows whose claim was still valid.
        """


def insert_parameters(
    rows: Sequence[dict[str, Any]], reservation: Reservation | None
) -> dict[str, object]:
    """Return the parameters for a batch INSERT."""
    marked = _marked(rows, reservation)
    return {"batch": as_json(marked)} | reservation_parameters(reservation)


def _marked(
    rows: Sequence[dict[str, Any]], reservation: Reservation | None
) -> list[dict[str, object]]:
    marks = enumerate(zip(rows, claimable_on_insert(rows, reservation), strict=True))
    return [row | {"place": index, "ownable": is_claimable} for index, (row, is_claimable) in marks]


def reservation_parameters(reservation: Reservation | None) -> dict[str, object]:
    """Return the claim token and grace period for rows that are claimed on insert."""
    return {
        "claim_token": None if reservation is None else reservation.claim_token,
        "grace": None if reservation is None else reservation.grace.total_seconds(),
    }


def claimable_on_insert(
    rows: Sequence[dict[str, Any]], reservation: Reservation | None
) -> list[bool]:
    """Return for each row whether it may be claimed on insert, judging by the batch alone.

    A row without a version may not, because the transaction may hold no lock on its aggregate. To
    preserve order, neither may the later rows of that aggregate. The exception is a job without a
    key: nothing precedes it, so it needs no check for predecessors at any isolation level.
    """
    seen: set[tuple[str, str]] = set()
    unversioned: set[tuple[str, str]] = set()
    result = []
    for row in rows:
        aggregate = row["aggregate_type"], row["aggregate_id"]
        if row["aggregate_version"] is None:
            unversioned.add(aggregate)
        is_first = aggregate not in seen and _is_job_without_key(row)
        seen.add(aggregate)
        result.append(reservation is not None and (is_first or aggregate not in unversioned))
    return result


def _is_job_without_key(row: Mapping[str, Any]) -> bool:
    """A job's name is its aggregate type, and its default key is derived from its unique id."""
    is_job = row["aggregate_type"] == row["event_type"] and row["aggregate_version"] is None
    return bool(is_job and row["aggregate_id"] == default_job_key(row["message_id"]))
