"""The rows of the durable tables. A module defines the projections that only it reads."""

import datetime as dt
from typing import TypedDict

from pragmatic_ddd.domain.events import default_job_key, is_default_job_key
from pragmatic_ddd.ports.deliveries import ClaimedDelivery
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd_sqlalchemy.rows import message_of

# Drivers return text, a naive time or the session's time zone. Read it with ``utc``.
type StoredTime = dt.datetime | str

# The position of a delivery without a queue row. It precedes every position of a job's queue.
# A stored format: see ADR 0040.
UNQUEUED_SEQ = -1
# How far a subscriber's other work can pass its jobs from a large commit. It is short, because a
# job that keeps enqueuing its next step holds those jobs back for all of this time.
JOB_BACKDATING_SECONDS = 5


class SubscriptionRow(TypedDict):
    """A subscription, and the database time at which it was read."""

    subscriber: str
    event_type: str
    delay_ms: int
    is_ordered: int
    depends_on: str
    is_job: int
    is_paused: int
    probe_at: StoredTime | None
    served_at: StoredTime
    clock: StoredTime


class QueueKey(TypedDict):
    """The primary key of a queue."""

    queue_key: str


class QueueRow(QueueKey):
    """A locked queue. It is ``head <= seq < tail``, and a claim covers the first ``claimed``."""

    subscriber: str
    head: int
    tail: int
    claimed: int
    claim_token: str | None
    due_at: StoredTime | None


class QueuePosition(QueueKey):
    """The position of an unfinished delivery."""

    seq: int


class DeliveryId(TypedDict):
    """The primary key of a delivery."""

    id: int


class DeliveryReference(DeliveryId):
    """Identifies a delivery across transactions. After a failover, its id alone does not."""

    queue_key: str
    message_id: str


class DeliveryAttempts(DeliveryId):
    """What is needed to record a failure."""

    seq: int | None
    attempts: int
    failures: int
    status_at: StoredTime


class DeliveryMessage(TypedDict):
    """The message in a delivery. A DONE delivery has no payload and no headers."""

    message_id: str
    aggregate_type: str
    aggregate_id: str
    aggregate_version: int | None
    event_index: int
    event_type: str
    event_version: int
    payload: str | None
    headers: str | None


class ClaimRow(DeliveryAttempts, DeliveryMessage):
    """What a claim reads of a delivery."""

    queue_key: str
    takeovers: int
    is_started: int
    topic: str
    status: str
    due_at: StoredTime
    last_error: str | None


class DeliveryRow(ClaimRow):
    """All columns of a delivery."""

    consumer_group: str
    subscriber: str
    traceback: str | None
    saga_key: str | None
    created_at: StoredTime


class TimerKey(TypedDict):
    """The primary key of a timer."""

    owner_key: str
    name: str


class TimerType(TypedDict):
    """What the timers in one finding of ``doctor`` have in common."""

    kind: str
    event_type: str
    aggregate_type: str


class TimerSummary(TimerType):
    """What an operator's list shows of a timer."""

    message_id: str
    name: str
    aggregate_id: str
    cron: str | None
    timezone: str | None
    last_error: str | None
    created_at: StoredTime
    due_at: StoredTime
    fire_at: StoredTime | None


class TimerRow(TimerSummary):
    """All columns of a timer. A recurring one has a schedule instead of an encoded event.

    Attributes:
        next_cron: An edited schedule, which applies once no tick of the stored one is due.
        next_timezone: Its time zone.
        tenant_schemas: The schemas that a job's session had selected, as a JSON object.
    """

    owner_key: str
    outbox: str
    event_version: int | None
    payload: str | None
    headers: str | None
    next_cron: str | None
    next_timezone: str | None
    tenant_schemas: str | None


class SagaRow(TypedDict):
    """All columns of a saga instance."""

    owner_key: str
    outbox: str
    saga_type: str
    saga_key: str
    state_table: str
    state_schema: str | None
    status: str
    correlation_id: str | None
    handled: int
    ignored: int
    early: int
    created_at: StoredTime
    updated_at: StoredTime
    status_at: StoredTime


def delivered_message(row: DeliveryMessage) -> OutboxMessage:
    """Return a delivery's message, or raise ``TypeError`` or ``ValueError`` if it is unreadable."""
    return message_of(
        (
            row["message_id"],
            row["aggregate_type"],
            row["aggregate_id"],
            row["aggregate_version"],
            row["event_index"],
            row["event_type"],
            row["event_version"],
            row["payload"],
            row["headers"],
        )
    )


def claimed_delivery(row: ClaimRow) -> ClaimedDelivery:
    """Return a delivery, or raise as ``delivered_message`` does."""
    return ClaimedDelivery(
        id=row["id"],
        queue_key=row["queue_key"],
        message=delivered_message(row),
        topic=row["topic"],
        attempts=row["attempts"],
        failures=row["failures"],
        takeovers=row["takeovers"],
        crashes=row["is_started"],
        last_error=row["last_error"] or "",
    )


def is_kept(queue: QueueRow) -> bool:
    """Return whether a queue is claimed only because a handler outlasts its timeout."""
    return bool(queue["claim_token"]) and not queue["claimed"]


def owner_of_key(key: str, message_id: str) -> str | None:
    """Return the id of the other job for which a key was generated. That job may be unqueued."""
    if not is_default_job_key(key) or key == default_job_key(message_id):
        return None
    return key.removeprefix(default_job_key(""))


def claimed_positions(queue: QueueRow) -> list[QueuePosition]:
    """Return the positions that a queue's claim covers."""
    return [
        QueuePosition(queue_key=queue["queue_key"], seq=queue["head"] + offset)
        for offset in range(queue["claimed"])
    ]


# Its own aggregate type gives an expired early event a queue in which it blocks no other event.
# A stored format: see ADR 0040.
EARLY_EVENT = "pragmatic-ddd.early-event"


def identity_of(delivery: ClaimedDelivery) -> dict[str, object]:
    """Return the values that identify a delivery's row, and fence its previous owners."""
    return {
        "id": delivery.id,
        "queue_key": delivery.queue_key,
        "message_id": delivery.message.message_id,
        "takeovers": delivery.takeovers,
    }
