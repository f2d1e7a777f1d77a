"""Ports for the outbox store, which holds events until the broker has confirmed them."""

import datetime as dt
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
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
    OutboxMode,
    Reservation,
    StoredMessage,
)


class IOutboxOperations(Protocol):
    """Monitoring and dead-letter administration. Every ``IOutboxStore`` provides these methods.

    Thread-safe. Each call runs in its own short transaction.
    """

    @abstractmethod
    def backlog(self) -> Backlog:
        """Return statistics about unsent messages.

        Raises:
            OutboxStoreError: Nothing was changed.
        """

    @abstractmethod
    def list_failed(self, *, limit: int = 100, after_id: int = 0) -> list[OutboxEntry]:
        """Return up to ``limit`` dead letters with a row id above ``after_id``, in id order.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: ``limit`` or ``after_id`` is not an integer.
            ValueError: ``limit`` is below 1, which would wrongly suggest there are no dead letters.
        """

    @abstractmethod
    def find(self, message_id: str) -> OutboxEntry | None:
        """Return a message's row in any status, or ``None`` if it does not exist.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: The id is not a string.
        """

    @abstractmethod
    def replay(self, message_ids: Sequence[str], *, out_of_order: bool = False) -> int:
        """Reset dead letters to PENDING with zero attempts.

        They become due immediately, as do the messages that they blocked.

        Args:
            message_ids: Ids of FAILED messages. Other ids are ignored.
            out_of_order: Also replay SKIPPED rows, although their successors may have been sent.

        Returns:
            The number of rows changed.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: ``message_ids`` is a single string or contains a non-string.
        """

    @abstractmethod
    def skip(self, message_ids: Sequence[str], *, by: str, reason: str) -> int:
        """Mark dead letters SKIPPED and make the messages that they blocked due.

        Args:
            message_ids: Ids of FAILED messages. Other ids are ignored.
            by: The operator who made the decision. Stored in the row.
            reason: The reason for skipping. Stored in the row.

        Returns:
            The number of rows changed.

        Raises:
            OutboxStoreError: Nothing was changed.
            TypeError: ``message_ids`` is a single string or contains a non-string.
            ValueError: ``by`` or ``reason`` is blank.
        """

    @abstractmethod
    def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
        """Delete one batch of rows that became SENT or SKIPPED at least ``older_than`` ago.

        Repeat the call while it returns ``batch_size``. Each batch is a separate transaction, so
        purging is safe under load and from several hosts.

        Returns:
            The number of rows deleted.

        Raises:
            OutboxStoreError: Nothing was deleted.
            TypeError: ``older_than`` is not a ``timedelta``, or ``batch_size`` is not an integer.
            ValueError: ``batch_size`` is below 1.
        """


class IOutboxStore(IOutboxOperations, Protocol):
    """Persists outbox messages and manages their status, independently of any broker.

    A row moves through these states::

        PENDING ──claim──▶ PROCESSING ──mark_sent────▶ SENT
           ▲                   │
           ├───────release─────┤
           ├────retry_later────┤
           │                   └──────mark_failed────▶ FAILED ──skip──▶ SKIPPED
           └───────────────────────────replay──────────┘

    A row can be *claimed on insert*: it is stored as PENDING with the storing process's claim
    token. Until the grace period ends, that process can send it and mark it SENT without a separate
    claim.

    All times use the store's clock, in UTC. A *lease* is the period for which a claim is valid, and
    ``deadline`` is its end on the owning process's monotonic clock. Results are fenced: only the
    claim token that owns a row can update it.

    Only ``store`` joins the caller's transaction. Every other method runs in its own short
    transaction and holds no resources when it returns.

    The relay and the eager publisher pass a timeout and a byte limit in ``current_store_call``.
    They also use the members of ``ISingleConnectionStore``, ``INotifyingStore``,
    ``IListeningStore``, ``IModalStore`` and ``IGuardedStore`` if a store has them.

    Implementations must be thread-safe and pass ``OutboxStoreContract``.
    """

    @property
    @abstractmethod
    def settles_beside_claims(self) -> bool:
        """Whether recording results concurrently with the next claim improves throughput."""

    @abstractmethod
    def store(
        self, messages: Sequence[OutboxMessage], *, reservation: Reservation | None = None
    ) -> list[StoredMessage]:
        """Insert messages in this thread's open transaction, or in a new one if there is none.

        A row is claimed on insert if a reservation is passed, the aggregate is versioned (so this
        transaction has passed its version check), and all earlier unsent messages of the aggregate
        belong to the same reservation. Other rows are unclaimed and due immediately.

        Args:
            messages: The messages, in the order they occurred.
            reservation: The token and grace period for rows that are claimed on insert.

        Returns:
            The stored messages, in the same order.

        Raises:
            OutboxStoreError: Nothing was stored; the caller's transaction must be rolled back.
        """

    @abstractmethod
    def claim_pending(
        self, *, batch_size: int, lease: dt.timedelta, confirmed_token: str | None = None
    ) -> list[ClaimedMessage]:
        """Claim due messages, earliest due time first, preserving each aggregate's order.

        A message never has two owners. It is claimed only if the same call also claims all earlier
        unsent messages of its aggregate. An expired lease counts as an attempt, unless the store
        knows of an outage that explains it. Such messages are claimed separately from others. One
        that already had attempts is claimed alone, because it may be crashing the processes that
        send it.

        Args:
            batch_size: The maximum number of messages, at least 1.
            lease: How long the claim lasts. After it expires, any caller can claim the messages.
            confirmed_token: The token of the caller's previous claim, if the broker has confirmed
                all its messages and the results are still being recorded. Those messages do not
                block their successors.

        Returns:
            The claimed messages, in order within each aggregate. May be empty.

        Raises:
            OutboxStoreError: Any rows claimed despite the error are due when the lease expires.
        """

    @abstractmethod
    def claim(self, ids: Sequence[int], *, lease: dt.timedelta) -> list[ClaimedMessage]:
        """Claim specific messages that this process has just stored.

        A message is not claimed if it has failed, has an owner, has been sent or is blocked by an
        earlier unsent message.

        Args:
            ids: Row ids. Unknown ids are ignored.
            lease: See ``claim_pending``.

        Returns:
            The claimed messages, in order within each aggregate. May be empty.

        Raises:
            OutboxStoreError: See ``claim_pending``.
        """

    @abstractmethod
    def unclaimed(self, ids: Sequence[int]) -> set[int]:
        """Return the given ids for which ``claim`` could still succeed, now or later.

        The storing process calls this while it waits to claim its messages. The remaining rows have
        been sent, claimed or deleted, or have failed.

        Args:
            ids: Row ids. Unknown ids are ignored.

        Raises:
            OutboxStoreError: Nothing was changed.
        """

    @abstractmethod
    def mark_sent(self, delivered: Sequence[Delivered]) -> int:
        """Mark confirmed messages SENT in one statement. Idempotent.

        Returns:
            The number of messages marked under the caller's claim, by this or an earlier call. The
            others have a new owner and are unchanged.

        Raises:
            OutboxStoreError: The outcome is unknown. Retry, or let the lease expire.
        """

    @abstractmethod
    def release(self, claimed: Sequence[ClaimedMessage]) -> int:
        """Release unsent messages and make them due immediately, without counting an attempt.

        Returns:
            The number of messages that the caller still owned.

        Raises:
            OutboxStoreError: The outcome is unknown. Unchanged rows are due when the lease expires.
        """

    @abstractmethod
    def retry_later(self, failed: Sequence[FailedTry]) -> int:
        """Release messages after a failed send, and make each due after its ``retry_in``.

        Each message blocks its successors until it is sent.

        Returns:
            The number of messages that the caller still owned.

        Raises:
            OutboxStoreError: The outcome is unknown. Unchanged rows are due when the lease expires.
        """

    @abstractmethod
    def mark_failed(self, failed: Sequence[FailedTry]) -> int:
        """Mark messages FAILED with their error. A dead letter blocks only its own aggregate.

        Returns:
            The number of messages that the caller still owned.

        Raises:
            OutboxStoreError: The outcome is unknown. Unchanged rows are due when the lease expires.
        """

    @abstractmethod
    def reschedule(self) -> int:
        """Reschedule blocked rows so that claims need not scan them, and correct future times.

        A due message behind a FAILED one is postponed by the time it has already waited, up to an
        hour. If the clock was set back, a row that appears to have been stored or claimed in the
        future is treated as stored or claimed now. Each call does a bounded amount of work, and the
        relay calls it periodically.

        Returns:
            The number of rows rescheduled.

        Raises:
            OutboxStoreError: Nothing was changed.
        """

    @abstractmethod
    def next_due_in(self) -> dt.timedelta | None:
        """Return the time until the next message that is not yet due becomes due.

        Returns:
            A positive duration, or ``None`` if no message is scheduled for the future.

        Raises:
            OutboxStoreError: Nothing was changed.
        """


class ISingleConnectionStore(Protocol):
    """A store that may share its only connection with the subscribers."""

    @property
    @abstractmethod
    def has_single_connection(self) -> bool:
        """If true, the relay waits for a slow batch instead of calling from another thread.

        A wrapper of a store must forward it.
        """


class INotifyingStore(Protocol):
    """A store that can wake the relays of other processes."""

    @property
    @abstractmethod
    def notify(self) -> bool:
        """Whether it does so. The setting ``outbox.notify`` requires this."""


class IListeningStore(Protocol):
    """A store that can wake the relay of this process."""

    @abstractmethod
    def listening(self, wake: Callable[[], None]) -> AbstractContextManager[object]:
        """Return a context, which a running relay enters. Calling ``wake`` makes it poll.

        If such polls keep finding nothing, the relay postpones the next by up to 150 ms.
        """


class IModalStore(Protocol):
    """A store whose rows a connector may send."""

    @property
    @abstractmethod
    def mode(self) -> OutboxMode:
        """Unless it is ``RELAY``, the store must grant no claims."""


class IGuardedStore(Protocol):
    """A store that knows when sending could overtake the rows of a connector."""

    @abstractmethod
    def check_may_send(self) -> None:
        """Raise ``ConfigurationError`` to keep the eager publisher from sending."""


@attrs.define(kw_only=True, eq=False)
class StoreCall:
    """The limits that the relay or the eager publisher sets for one ``IOutboxStore`` call.

    They are passed in a context variable, so they also reach a wrapped or subclassed store. A store
    may ignore them; an overdue call is then logged and counted, but not interrupted.

    Attributes:
        timeout: How long the call may take.
        batch_bytes: ``claim_pending`` takes no further message once the payloads reach this size.
        interrupt: Set by the store. Called from another thread when the timeout expires; makes
            the call stop waiting, and returns whether it could. Must not block.
    """

    timeout: dt.timedelta
    batch_bytes: int
    interrupt: Callable[[], bool] | None = None


# None when the application calls the store itself.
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
