"""The data types of the outbox ports.

They follow a message through its lifecycle::

    OutboxMessage           the message to store
    StoredMessage           the message and its row id
    ClaimedMessage          a message with an owner and a lease
    Delivered, FailedTry    the result of a send
    OutboxEntry, Backlog    views for operators
"""

import datetime as dt
import enum
import time
from collections.abc import Mapping

import attrs
from attrs import validators


class OutboxStatus(enum.StrEnum):
    """The state of a row.

    Attributes:
        PENDING: Waiting to be sent by the eager publisher, retried or claimed.
        PROCESSING: Claimed. Only the owner may record a result until the lease expires.
        SENT: Confirmed by the broker.
        FAILED: A dead letter. It blocks its aggregate until an operator replays or skips it.
        SKIPPED: An operator decided not to send it. It no longer blocks its aggregate.
    """

    PENDING = "PENDING"
    PROCESSING = "PROCESSING"
    SENT = "SENT"
    FAILED = "FAILED"
    SKIPPED = "SKIPPED"


class OutboxMode(enum.StrEnum):
    """What sends an outbox's events. Processes may differ only by one step in this list.

    Attributes:
        RELAY: The eager publisher and the relay.
        SWITCHING: Not this process. New rows are PENDING, for another process's relay or for a
            change data capture connector.
        CDC: Only the connector. New rows are *unconfirmed*, and no relay claims them.
    """

    RELAY = "relay"
    SWITCHING = "switching"
    CDC = "cdc"


def _check_payload(_: object, attribute: "attrs.Attribute[bytes]", value: object) -> None:
    if not isinstance(value, bytes) or not value or b"\0" in value:
        raise ValueError(f"{attribute.name} must be non-empty UTF-8 bytes without NUL")


@attrs.frozen(kw_only=True)
class OutboxMessage:
    """A serialized event and its metadata, as stored and sent.

    Attributes:
        message_id: The event's unique id, which stays the same on redelivery.
        aggregate_type: Stable name of the aggregate's class.
        aggregate_id: The aggregate's id, as a string.
        aggregate_version: The aggregate version that the event was stored with. ``None`` for an
            unversioned aggregate, whose events are sent in the order of their rows.
        event_index: Zero-based position among the events of that version.
        event_type: Stable name of the event's class.
        event_version: Schema version of the payload.
        payload: The serializer's output, if that is UTF-8 text. Binary output is held as base64,
            and ``pragmatic_ddd.application.events.body_of`` returns it.
        headers: String headers for brokers and consumers.
    """

    message_id: str
    aggregate_type: str
    aggregate_id: str
    aggregate_version: int | None = None
    event_index: int = 0
    event_type: str
    event_version: int = 1
    payload: bytes = attrs.field(validator=_check_payload, repr=False)
    headers: Mapping[str, str] = attrs.field(factory=dict)

    @property
    def aggregate(self) -> tuple[str, str]:
        """The ordering key: the aggregate's type and id."""
        return self.aggregate_type, self.aggregate_id


@attrs.frozen(kw_only=True)
class Reservation:
    """A request to claim rows on insert.

    Attributes:
        claim_token: A new token for each transaction, from the system's random source.
        grace: How long the storing process owns the rows before any relay may claim them.
    """

    claim_token: str
    grace: dt.timedelta = attrs.field(validator=validators.gt(dt.timedelta()))


@attrs.frozen(kw_only=True)
class ClaimedMessage:
    """A message that one caller owns until its lease expires.

    Attributes:
        id: The row id. Within an aggregate, ids are in commit order.
        message: The message to send.
        claim_token: The fencing token that proves ownership when a result is recorded.
        deadline: The ``time.monotonic()`` value, in seconds, at which the lease expires. A send
            must not start if it could end later.
        attempts: Attempts counted toward the limit, including expired leases.
        failures: All failed sends, whether or not they count as attempts. Determines the backoff.
        taken_over: Whether the previous owner's lease expired. The message may already have been
            sent, or may have crashed that process.
        stored_at: When the row was stored, on the scale of ``time.monotonic()``, or ``None`` if
            the store does not report it.
    """

    id: int
    message: OutboxMessage
    claim_token: str
    deadline: float
    attempts: int = 0
    failures: int = 0
    taken_over: bool = False
    stored_at: float | None = attrs.field(default=None, eq=False, repr=False)


@attrs.frozen(kw_only=True)
class StoredMessage:
    """One message that a transaction has written to the outbox.

    Attributes:
        id: The row id.
        message: The stored message.
        claim: The claim made on insert, or ``None`` if the row is unclaimed and due immediately.
        stored_at: See ``ClaimedMessage``.
    """

    id: int
    message: OutboxMessage
    claim: ClaimedMessage | None
    stored_at: float | None = attrs.field(default=None, eq=False, repr=False)


@attrs.frozen(kw_only=True)
class Delivered:
    """A confirmed message.

    Attributes:
        claimed: The message.
        receipt: The broker's confirmation.
        confirmed_at: When it arrived, by ``time.monotonic()``. Used only for metrics.
    """

    claimed: ClaimedMessage
    receipt: str
    confirmed_at: float = attrs.field(factory=time.monotonic, eq=False, repr=False)


@attrs.frozen(kw_only=True)
class FailedTry:
    """A failed send.

    Attributes:
        claimed: The message.
        error: A human-readable description. The store may truncate it and remove unsupported
            characters.
        counted: Whether the failure counts as an attempt. A broker outage does not.
        retry_in: The delay until the message is due again.
    """

    claimed: ClaimedMessage
    error: str
    counted: bool = True
    retry_in: dt.timedelta = dt.timedelta()


@attrs.frozen(kw_only=True)
class OutboxEntry:
    """An outbox row, as shown to operators.

    Attributes:
        id: The row id.
        message: The stored message.
        status: The row's status.
        attempts: Attempts counted toward the limit.
        failures: All failed sends, whether or not they count as attempts.
        last_error: The most recent error of an unsent row, or who skipped the row and why.
        created_at: When it was stored, by the store's clock, in UTC.
        due_at: End of the grace period, lease, backoff or postponement, by the store's clock, in
            UTC.
        sent_at: When it was marked SENT or SKIPPED, by the store's clock, in UTC. ``None``
            for an unconfirmed row.
        receipt: The broker's confirmation.
    """

    id: int
    message: OutboxMessage
    status: OutboxStatus
    attempts: int
    failures: int
    last_error: str | None
    created_at: dt.datetime
    due_at: dt.datetime
    sent_at: dt.datetime | None
    receipt: str | None

    @property
    def is_unconfirmed(self) -> bool:
        """Whether it was stored in ``cdc`` mode, and the connector may not have sent it yet."""
        return self.status is OutboxStatus.SENT and self.sent_at is None


@attrs.frozen(kw_only=True)
class Backlog:
    """Statistics about unsent messages.

    Attributes:
        pending: Rows in PENDING.
        processing: Rows in PROCESSING.
        failed: Rows in FAILED, which need an operator's attention.
        oldest_unsent_age: Age of the oldest PENDING or PROCESSING row, or zero if there is none.
            Includes rows awaiting a retry or blocked by a dead letter, but not dead letters.
        unconfirmed: Rows that were stored in ``cdc`` mode and are not confirmed yet.
        oldest_unconfirmed_age: Age of the oldest of them, which is the connector's lag, or zero.
        oldest_failing_age: Age of the oldest PENDING or PROCESSING row that has failed and used an
            attempt, or zero.
    """

    pending: int
    processing: int
    failed: int
    oldest_unsent_age: dt.timedelta
    unconfirmed: int = 0
    oldest_unconfirmed_age: dt.timedelta = dt.timedelta()
    oldest_failing_age: dt.timedelta = dt.timedelta()
