"""Optional ways to store, claim, complete and release deliveries in fewer round trips.

A shortcut handles the common case, and changes nothing in any other. The store then takes the
general path, which is the same on every database.

Each shortcut lists the fields that it supports. A request or a queue that sets any other field
takes the general path, so a new option is never ignored.
"""

import datetime as dt
import functools
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import (
    Claim,
    ClaimedDelivery,
    ClaimedQueue,
    ClaimRequest,
    Stored,
)
from pragmatic_ddd.ports.outbox_claim import OutboxClaim
from pragmatic_ddd.ports.outbox_copy import Copied, CopyRequest
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.late_events import ReservedQueue
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewRows
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference, QueuePosition, QueueRow
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Values


class Appended(NamedTuple):
    """The result of the store statement.

    Attributes:
        stored: The new deliveries.
        marked: The events' outbox claims, if all of their rows were marked as sent.
    """

    stored: Stored
    marked: Sequence[OutboxClaim]


class Polled(NamedTuple):
    """The result of the claim statement.

    Attributes:
        claims: By subscriber. Those that are missing need a transaction.
        unreadable: Claimed queues that must be released, so that a transaction can examine them.
    """

    claims: dict[str, Claim]
    unreadable: list[ClaimedQueue]


class JobSubscription(NamedTuple):
    """A subscriber that gets a delivery of each job with this name."""

    subscriber: str
    event_type: str
    is_ordered: int


class IJobInsert(Protocol):
    """Inserts jobs as sent outbox rows and unqueued deliveries; see ``deliveries.job_insert``."""

    def insert(
        self,
        connection: sa.Connection,
        jobs: Sequence[Values],
        subscriptions: Sequence[JobSubscription],
        now: dt.datetime,
        backdating: dt.timedelta,
    ) -> None: ...


class IAppender(Protocol):
    """The steps of the general path that shortcuts share; see ``deliveries.appending``."""

    def new_rows(
        self,
        connection: sa.Connection,
        group: Group,
        events: Sequence[ReceivedEvent],
        requests: Sequence[ClaimRequest],
        *,
        assume_new: bool,
    ) -> NewRows: ...

    def possible_ids(self, messages: Sequence[OutboxMessage]) -> Collection[str]: ...

    def read_queues(self, connection: sa.Connection, rows: NewRows) -> Sequence[ReservedQueue]: ...

    def read_references(
        self, connection: sa.Connection, positions: Sequence[QueuePosition]
    ) -> Sequence[DeliveryReference]: ...


class IStoreStatement(Protocol):
    """Stores new events without a transaction, if the subscriptions are as expected."""

    store_fields: frozenset[str]  # of a ClaimRequest

    def store(
        self,
        connection: sa.Connection,
        expected: Group,
        events: Sequence[ReceivedEvent],
        requests: Sequence[ClaimRequest],
    ) -> Appended | None: ...


class IShortStore(Protocol):
    """Stores new events in the caller's transaction, if the subscriptions are as expected."""

    store_fields: frozenset[str]  # of a ClaimRequest

    def store(
        self,
        connection: sa.Connection,
        expected: Group,
        events: Sequence[ReceivedEvent],
        requests: Sequence[ClaimRequest],
    ) -> Stored | None: ...


class ICopyStatement(Protocol):
    """Stores due outbox rows for their subscribers and marks them as sent, in one statement."""

    store_fields: frozenset[str]  # of a ClaimRequest

    def copy(
        self,
        connection: sa.Connection,
        request: CopyRequest,
        claims: Sequence[ClaimRequest],
        *,
        declared: Collection[tuple[str, str]],
        now: dt.datetime,
        retention: dt.timedelta,
    ) -> Copied:
        """It leaves the events for which a ``declared`` subscriber and name have no row."""


class IClaimStatement(Protocol):
    """Claims without a transaction, so the server may commit a claim whose response is lost."""

    claim_fields: frozenset[str]  # of a ClaimRequest

    @property
    def has_doubtful_claims(self) -> bool: ...

    def doubtful_jobs(self, connection: sa.Connection, group: Group) -> Sequence[str]:
        """Return the queue keys of the unqueued deliveries that may be claimed by nobody."""

    def lock_doubtful(self, connection: sa.Connection, group: Group) -> Sequence[QueueRow]: ...

    def claim(
        self, connection: sa.Connection, requests: Sequence[ClaimRequest], now: dt.datetime
    ) -> Polled:
        """Claim queues, unless an unqueued job has waited longer."""

    def claim_jobs(
        self, connection: sa.Connection, requests: Sequence[ClaimRequest], expected: Group
    ) -> Polled:
        """Claim unqueued jobs, unless a queue has waited longer."""


class ICompleteStatement(Protocol):
    """Marks the deliveries of separate calls as DONE, without a transaction."""

    complete_fields: frozenset[str]  # of a ClaimedDelivery

    def complete(
        self, connection: sa.Connection, deliveries: Sequence[ClaimedDelivery]
    ) -> Sequence[ClaimedDelivery] | None:
        """Skip locked rows. Return those that it has marked, or ``None`` if it cannot tell."""


class IReleaseStatement(Protocol):
    """Releases queues that have no result to record, without a transaction."""

    release_fields: frozenset[str]  # of a ClaimedQueue

    def candidates(
        self, group: Group | None, queues: Sequence[ClaimedQueue]
    ) -> Sequence[ClaimedQueue]:
        """Return the queues that are worth trying, given the subscriptions as last read."""

    def release(
        self, connection: sa.Connection, queues: Sequence[ClaimedQueue]
    ) -> dict[ClaimedQueue, bool]:
        """Return the queues that it has released, and whether each was drained."""


@attrs.frozen(kw_only=True)
class BookStatement:
    """Books the turns of a rate limit without a transaction."""

    sql: str
    book_fields: frozenset[str]  # of a TurnRequest


@attrs.frozen(kw_only=True)
class DeliveryShortcuts:
    """The shortcuts of one delivery store."""

    store: IStoreStatement | None = None
    store_in_transaction: IShortStore | None = None
    copy: ICopyStatement | None = None
    claim: IClaimStatement | None = None
    complete: ICompleteStatement | None = None
    release: IReleaseStatement | None = None


@attrs.frozen(kw_only=True)
class StoreParts:
    """What a delivery store provides for its shortcuts; see ``SqlAlchemyDeliveryStore``."""

    tables: DurableTables
    outbox: sa.Table | None
    group: str
    lease: dt.timedelta
    appender: IAppender


@attrs.frozen(kw_only=True)
class Shortcuts:
    """A database's shortcuts. They read its clock, so a store with another clock uses none.

    Attributes:
        for_store: Returns those for a new delivery store.
        book_turn: Books the turn of a rate limit in one statement.
        insert_jobs: Returns the insert for an outbox table, the durable tables and a group.
    """

    for_store: Callable[[StoreParts], DeliveryShortcuts] = lambda _: DeliveryShortcuts()
    book_turn: BookStatement | None = None
    insert_jobs: Callable[[sa.Table, DurableTables, str], IJobInsert] | None = None


NO_SHORTCUTS = Shortcuts()


def sets_only(value: attrs.AttrsInstance, fields: frozenset[str]) -> bool:
    """Return whether all other fields have their defaults. Empty collections count as equal."""
    for name, default in _defaults_besides(type(value), fields):
        given = getattr(value, name)
        if given != default and not (_is_empty(given) and _is_empty(default)):
            return False
    return True


@functools.cache
def _defaults_besides(cls: type, fields: frozenset[str]) -> list[tuple[str, object]]:
    """A field that is required or has a factory never equals its entry here."""
    return [(field.name, field.default) for field in attrs.fields(cls) if field.name not in fields]


def _is_empty(value: object) -> bool:
    return isinstance(value, Collection) and not value
