"""Port: where events wait until the broker has them.

The store keeps the rows and decides about their states; it knows no broker.

    PENDING ──claim──▶ PROCESSING ──mark_sent────▶ SENT
       ▲                   │
       ├───────release─────┤
       ├────retry_later────┤
       │                   └──────mark_failed────▶ FAILED ──skip──▶ SKIPPED
       └───────────────────────────replay──────────┘

A row may be *born owned*: stored PENDING with the claim token of the process that stored it,
which may then push it without a claim, and mark it SENT, until its grace is over.

All times are the store's: a database's clock, in UTC. A *lease* is the time in which a row is
its holder's; ``deadline`` is the same on the monotonic clock of the holder's process.

Port: what people, command lines and alerts ask of the outbox, beside all sending.

FAILED ──replay──▶ PENDING        SENT, SKIPPED ──purge──▶ gone
  └─────skip─────▶ SKIPPED

The limits that the relay and the eager publisher put on one call of the outbox store.

They travel in a context variable, so they also reach a store that is wrapped or subclassed. A
store may ignore them: an overdue call is then logged and counted, but not interrupted.
"""

import datetime as dt
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from typing import Protocol

import attrs

from pragmatic_ddd.ports.outbox_message import (
    Backlog,
    ClaimedMessage,
    Delivered,
    FailedTry,
    OutboxEntry,
    OutboxMessage,
    Reservation,
    StoredMessage,
)


class IOutboxOperations(Protocol):
    """Looks into the outbox, and decides about dead letters: every ``IOutboxStore`` does.

    Safe to call from any thread. Each call is a short transaction of its own.
    """

    @abstractmethod
    def backlog(self) -> Backlog:
        """Count what is not yet sent, for metrics and people.

        Raises:
            OutboxStoreError: Nothing was changed.
        """

    @abstractmethod
    def list_failed(self, *, limit: int = 100, after_id: int = 0) -> list[OutboxEntry]:
        """Return dead letters by id, at most ``limit``, from the one after ``after_id``.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: ``limit`` or ``after_id`` is no whole number.
            ValueError: ``limit`` is below 1: an empty list would say that nothing is dead.
        """

    @abstractmethod
    def find(self, message_id: str) -> OutboxEntry | None:
        """Return the row of a message in whatever state; ``None`` where there is none.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: The id is no text.
        """

    @abstractmethod
    def replay(self, message_ids: Sequence[str], *, out_of_order: bool = False) -> int:
        """Make dead letters PENDING and due at once, with no attempts; wake what they blocked.

        Args:
            message_ids: Rows in FAILED; others are passed over.
            out_of_order: Take rows in SKIPPED, too, though their successors may have been sent.

        Returns:
            How many rows changed.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: One text was given instead of many, or an id is no text.
        """

    @abstractmethod
    def skip(self, message_ids: Sequence[str], *, by: str, reason: str) -> int:
        """Make dead letters SKIPPED: they no longer block, and what they blocked is woken.

        Args:
            message_ids: Rows in FAILED; others are passed over.
            by: Who decided it.
            reason: Why; kept with the row, as ``by`` is.

        Returns:
            How many rows changed.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: One text was given instead of many, or an id is no text.
            ValueError: ``by`` or ``reason`` is blank.
        """

    @abstractmethod
    def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
        """Delete one batch of SENT and SKIPPED rows that ended at least ``older_than`` ago.

        Call it again while it returns ``batch_size``: no call deletes more than one batch, and
        each runs in a transaction of its own, so it may run under load and on many hosts.

        Returns:
            How many rows were deleted.

        Raises:
            OutboxStoreError: Nothing was deleted.
            TypeError: ``older_than`` is no duration, or ``batch_size`` no whole number.
            ValueError: ``batch_size`` is below 1.
        """


class IOutboxStore(IOutboxOperations, Protocol):
    """Persists outbox messages. Safe to call from any thread.

    Implementations must pass ``OutboxStoreContract``. Only ``store`` takes part in the caller's
    transaction; every other method runs in a short one of its own, and holds nothing when it
    returns. Results are fenced: a row changes only for the claim token that owns it.

    The relay and the eager publisher pass a timeout and a byte limit in ``current_store_call``.
    If a store has a true attribute ``has_single_connection``, the relay waits for a slow batch
    instead of calling the store from another thread.
    """

    @property
    @abstractmethod
    def settles_beside_claims(self) -> bool:
        """Whether it gains time to write results in one thread while another one claims."""

    @abstractmethod
    def store(
        self, messages: Sequence[OutboxMessage], *, reservation: Reservation | None = None
    ) -> list[StoredMessage]:
        """Write messages in the transaction that this thread has open, else in one of its own.

        A row is born owned where a reservation is given, its aggregate has a version (so that
        this transaction has changed it under its version check), and no older message of that
        aggregate is unsent but under the same reservation. Any other row has no owner and is due
        at once.

        Args:
            messages: In the order in which they happened.
            reservation: Token and grace for rows that may be born owned.

        Returns:
            The stored messages, in the given order; empty for none.

        Raises:
            OutboxStoreError: Nothing was stored; the caller's transaction must be rolled back.
        """

    @abstractmethod
    def claim_pending(
        self, *, batch_size: int, lease: dt.timedelta, confirmed_token: str | None = None
    ) -> list[ClaimedMessage]:
        """Take due messages, oldest due first, without breaking the order of any aggregate.

        No message is ever held by two callers. One is not taken while an older unsent
        one of its aggregate is anything but taken by the same call. Messages whose
        former holder let the lease lapse count an attempt and come apart from others; one that had
        attempts before comes alone, because it may be what kills its holders.

        Args:
            batch_size: Most messages to take, at least 1.
            lease: For how long; then they may be claimed by anybody.
            confirmed_token: Claim token of the caller's former claim, if the broker has confirmed
                every message of it and their marks are still being written: they hold back none
                of their successors.

        Returns:
            What was taken, each aggregate's messages in order; empty where nothing can be.

        Raises:
            OutboxStoreError: If anything was claimed all the same, it comes back with the end of
                its lease.
        """

    @abstractmethod
    def claim(self, ids: Sequence[int], *, lease: dt.timedelta) -> list[ClaimedMessage]:
        """Take those of the given messages that nobody owns and that could overtake none.

        For the process that has just stored them. Messages that have failed, or are owned,
        sent or hidden behind an older unsent one, are not taken.

        Args:
            ids: Rows; unknown ones are passed over.
            lease: As for ``claim_pending``.

        Returns:
            What was taken, each aggregate's messages in order; possibly empty.

        Raises:
            OutboxStoreError: As for ``claim_pending``.
        """

    @abstractmethod
    def unclaimed(self, ids: Sequence[int]) -> set[int]:
        """Return those of the given messages that ``claim`` might still take, now or later.

        For the process that has just stored them, and waits to claim them: all others are sent,
        owned by somebody, failed, or gone.

        Args:
            ids: Rows; unknown ones are passed over.

        Raises:
            OutboxStoreError: Nothing was changed.
        """

    @abstractmethod
    def mark_sent(self, delivered: Sequence[Delivered]) -> int:
        """Make confirmed messages SENT, all in one statement; repeating it changes nothing.

        Returns:
            How many were the caller's (now or by an earlier call): the rest had been lost to
            another owner and keep that one's state.

        Raises:
            OutboxStoreError: Unknown whether it was recorded: call again, or let the lease end.
        """

    @abstractmethod
    def release(self, claimed: Sequence[ClaimedMessage]) -> int:
        """Give back messages that were not sent: no owner, due at once, no attempt counted.

        Returns:
            How many were still the caller's.

        Raises:
            OutboxStoreError: Unknown whether it was recorded; they come back with their lease.
        """

    @abstractmethod
    def retry_later(self, failed: Sequence[FailedTry]) -> int:
        """Give back messages whose send failed; each is due again after its ``retry_in``.

        Until then, and until it is sent, it hides its successors from every claim.

        Returns:
            How many were still the caller's.

        Raises:
            OutboxStoreError: Unknown whether it was recorded; they come back with their lease.
        """

    @abstractmethod
    def mark_failed(self, failed: Sequence[FailedTry]) -> int:
        """Make dead letters: FAILED, with the error. Each blocks its aggregate, nothing else.

        Returns:
            How many were still the caller's.

        Raises:
            OutboxStoreError: Unknown whether it was recorded; they come back with their lease.
        """

    @abstractmethod
    def tidy(self) -> int:
        """Move out of the way what the claim only has to pass over.

        Parks due messages that wait behind a FAILED one (for as long again as they have waited,
        at most an hour), and brings back what a clock that stepped back has put into the
        future: a row that seems to have been stored, or given to its owner, later than now is
        taken to have been so now. Bounded work; a relay calls it now and then.

        Returns:
            How many rows were moved.

        Raises:
            OutboxStoreError: Nothing was moved.
        """

    @abstractmethod
    def next_due_in(self) -> dt.timedelta | None:
        """Return the time until the next message that is not yet due becomes due.

        Returns:
            More than zero; ``None`` when no message waits for a time to come.

        Raises:
            OutboxStoreError: Nothing was changed.
        """


@attrs.define(kw_only=True, eq=False)
class StoreCall:
    """One call of an ``IOutboxStore`` method that is in progress.

    Attributes:
        timeout: How long the call may take.
        batch_bytes: ``claim_pending`` takes no further message once the payloads reach this size.
        interrupt: Set by the store. Called from another thread when the timeout expires; makes
            the call stop waiting, and returns whether it could. Must not block.
    """

    timeout: dt.timedelta
    batch_bytes: int
    interrupt: Callable[[], bool] | None = None


# None where the application calls the store itself.
current_store_call: ContextVar[StoreCall | None] = ContextVar("store_call", default=None)


def batch_cutoff(payload_sizes: Iterable[int]) -> int | None:
    """Return after how many messages the current call's batch is full; ``None`` if it is not."""
    call = current_store_call.get()
    if call is None:
        return None
    remaining = call.batch_bytes
    for count, size in enumerate(payload_sizes, 1):
        remaining -= size
        if remaining <= 0:
            return count
    return None
