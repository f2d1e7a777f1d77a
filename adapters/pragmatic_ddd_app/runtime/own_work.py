"""Passes a service's events and jobs from its outbox to its own subscribers (ADR 0047)."""

import functools
import time
from collections.abc import Callable, Collection, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports import IOutboxStore, OutboxMessage, OutboxStatus
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.message_headers import STORED_FOR
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT, OutboxClaim
from pragmatic_ddd.ports.outbox_message import Delivered, FailedTry
from pragmatic_ddd_app.registry.boundary import Boundary, names_of
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore

_logger = get_logger(__name__)

_STORED_JOB_NAMES_SECONDS = 5.0


class OwnWork:
    """Implements ``IOwnWork`` for one start. Thread-safe.

    Args:
        wiring: The outbox and the events.
        boundary: Tells local jobs from commands.
        deliveries: The deliveries of the service's group.
        submit: Stores events there; see ``DeliveryScheduler.submit``.
    """

    def __init__(
        self,
        wiring: Wiring,
        boundary: Boundary,
        deliveries: SqlAlchemyDeliveryStore,
        submit: Callable[[Sequence[ReceivedEvent]], object],
    ) -> None:
        messaging = wiring.messaging
        self.group = deliveries.group
        self._deliveries = deliveries
        self._submit = submit
        self._outages = wiring.store.internals.claimer.outages
        self._shares_commit = not wiring.overrides_mark_sent
        self._mark: dict[str, str] = {}
        if messaging.has_broker:
            self._mark = {STORED_FOR: stored_for(messaging.service.name, deliveries.group)}
        self._topic_of = functools.cache(boundary.topic_of)
        self._returns_through_broker = functools.cache(boundary.returns_through_broker)
        self._local_jobs = boundary.local_job_names()
        self._commands = boundary.command_names()
        # Another worker of the service may run a job for which this one has no subscriber.
        undecided = names_of(job for job in boundary.jobs if not boundary.has_subscriber(job))
        self._published = names_of(messaging.events) - self._local_jobs - undecided
        # By name: whether the subscriptions list it as a job, and when to read them again.
        self._looked_up: dict[str, tuple[bool, float]] = {}
        # By aggregate: the message that could not be stored.
        self._dead_letters: dict[tuple[str, str], str] = {}

    def is_local_job(self, message: OutboxMessage, /) -> bool:
        """See ``IOwnWork``. The subscriptions decide what the declarations leave open."""
        name = message.event_type
        if name in self._local_jobs:
            return True
        if name in self._published:
            return False
        # A job is committed with its subscription, so a read after its claim sees that.
        now = time.monotonic()
        is_job, expires_at = self._looked_up.get(name, (False, now))
        if now >= expires_at:
            is_job = name in self._deliveries.job_names()
            self._looked_up[name] = (is_job, now + _STORED_JOB_NAMES_SECONDS)
        return is_job

    def local_job_names(self) -> Collection[str]:
        """See ``IOwnWork``."""
        return self._local_jobs.union(self._deliveries.job_names()) - self._published

    def to_publish(self, message: OutboxMessage, /) -> OutboxMessage:
        """See ``IOwnWork``. The mark lets the service ignore its own event on a shared topic."""
        if not self._mark or self._is_only_published(message.event_type):
            return message
        return attrs.evolve(message, headers={**message.headers, **self._mark})

    def mark_sent(self, store: IOutboxStore, confirmed: Sequence[Delivered], /) -> int:
        """See ``IOwnWork``."""
        dead_letters = self._dead_letters
        if dead_letters and any(row.claimed.message.aggregate in dead_letters for row in confirmed):
            return sum(self._mark_one(store, delivered) for delivered in confirmed)
        try:
            return self._store_and_mark(store, confirmed)
        except EventDeserializationError:
            return sum(self._mark_one(store, delivered) for delivered in confirmed)

    def store_deliveries(self, messages: Sequence[OutboxMessage], /) -> None:
        """See ``IOwnWork``."""
        events = (
            self._received(message, None, is_local_job=self.is_local_job(message))
            for message in messages
        )
        self._store([event for event in events if event is not None])

    def _store(self, events: Sequence[ReceivedEvent]) -> None:
        if events:
            with self._outages.watching():
                self._submit(events)

    def _store_and_mark(self, store: IOutboxStore, confirmed: Sequence[Delivered]) -> int:
        # Also if a claim has expired, or a later event could be stored before this one.
        events = [event for delivered in confirmed if (event := self._own_event(delivered))]
        self._store(events)
        marked = sum(1 for event in events if event.outbox_claim and event.outbox_claim.is_marked)
        return marked if marked == len(confirmed) else store.mark_sent(confirmed)

    def _mark_one(self, store: IOutboxStore, delivered: Delivered) -> int:
        """Dead-letter a row that cannot be stored, and release its successors that were claimed."""
        claimed = delivered.claimed
        aggregate = claimed.message.aggregate
        if (message_id := self._dead_letters.get(aggregate)) is not None:
            entry = store.find(message_id)
            if entry is not None and entry.status is OutboxStatus.FAILED:
                return store.release([claimed])
            self._dead_letters.pop(aggregate, None)
        try:
            return self._store_and_mark(store, [delivered])
        except EventDeserializationError as error:
            reason = f"cannot be stored for its subscribers: {error.reason}"
        self._dead_letters[aggregate] = claimed.message.message_id
        _logger.error("row %d is now FAILED: it %s", claimed.id, reason)
        return store.mark_failed([FailedTry(claimed=claimed, error=reason, counted=True)])

    def _own_event(self, delivered: Delivered) -> ReceivedEvent | None:
        claim = OutboxClaim(delivered.claimed, delivered.receipt) if self._shares_commit else None
        is_local_job = delivered.receipt == STORED_RECEIPT
        return self._received(delivered.claimed.message, claim, is_local_job=is_local_job)

    def _received(
        self, message: OutboxMessage, claim: OutboxClaim | None, *, is_local_job: bool
    ) -> ReceivedEvent | None:
        """Return the message as the own subscribers get it, unless the sender does not store it."""
        if not is_local_job and self._is_only_published(message.event_type):
            return None
        topic = "" if is_local_job else self._topic_of(message.event_type)
        return ReceivedEvent(message=message, topic=topic, is_from_outbox=True, outbox_claim=claim)

    def _is_only_published(self, event_type: str) -> bool:
        return event_type in self._commands or self._returns_through_broker(event_type)


def stored_for(service: str, group: str) -> str:
    """Return the value of the header ``STORED_FOR``. A service's name contains no space."""
    return f"{service} {group}"
