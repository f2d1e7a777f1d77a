"""Passes a message that is published without the outbox to the service's own subscribers."""

import functools
from collections.abc import Callable

import attrs

from pragmatic_ddd.application.events.broker import broker_manager_of
from pragmatic_ddd.application.outbox.sending.own_work import IOwnWork
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventDeserializationError,
    EventPublishError,
    EventUnconfirmedError,
    InboxUnavailableError,
    OutboxStoreError,
    SubscriptionError,
)
from pragmatic_ddd.ports import IEventManager, OutboxMessage, Receipt
from pragmatic_ddd.ports.consumer import EVERYBODY, Addressee, IIntake, ReceivedEvent
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_app.registry.boundary import Boundary
from pragmatic_ddd_local.confirmation import TOPIC


@attrs.define(eq=False, slots=False)
class DirectPublishing:
    """Implements ``IDirectPublishing`` for one start. Thread-safe.

    The broker's copy is not marked, so an event that the service reads back need not be stored.
    """

    boundary: Boundary
    own_work: IOwnWork
    intake: IIntake
    check: Callable[[str, str | None], None]  # see Subscriptions.check_direct

    @functools.cached_property
    def _only_sent(self) -> set[str]:
        return self.boundary.command_names() | self.boundary.names_read_back()

    def attach_to(self, manager: IEventManager) -> None:
        """Take part in the direct publishing of a ``BrokerEventManager``."""
        if (broker_manager := broker_manager_of(manager)) is not None:
            broker_manager.internals.publish_directly_with(self)

    def publish(
        self, message: OutboxMessage, addressee: Addressee, send: Callable[[], Receipt]
    ) -> Receipt:
        """See ``IDirectPublishing``."""
        self.check(message.event_type, addressee.subscriber)
        try:
            if self.own_work.is_local_job(message):
                return self._store_job(ReceivedEvent(message=message, addressee=addressee))
        except (InboxUnavailableError, OutboxStoreError) as error:
            raise BrokerUnavailableError(message.message_id, TOPIC, str(error)) from error
        except EventDeserializationError as error:
            raise EventPublishError(message.message_id, TOPIC, error.reason) from error
        receipt = send()
        self._store_event(message, addressee)
        return receipt

    def published_to(self, topic: str, message: OutboxMessage) -> None:
        """See ``IDirectPublishing``. A message on any other topic is for other services."""
        if topic == self.boundary.topic_of(message.event_type):
            self._store_event(message, EVERYBODY)

    def _store_job(self, job: ReceivedEvent) -> Receipt:
        name = job.message.event_type
        if name not in self.intake.store([job]):
            raise SubscriptionError(f"job {name} has no subscriber: declare one before the start")
        return Receipt(STORED_RECEIPT)

    def _store_event(self, message: OutboxMessage, addressee: Addressee) -> None:
        name = message.event_type
        if name in self._only_sent or self.boundary.returns_through_broker(name):
            return
        topic = self.boundary.topic_of(name)
        event = ReceivedEvent(message=message, addressee=addressee, topic=topic)
        try:
            # Only a read, because the caller's own transaction may hold SQLite's write lock.
            if self.intake.is_subscribed(name):
                self.intake.store([event])
        except (InboxUnavailableError, EventDeserializationError) as error:
            reason = f"the broker has it, but it was not stored for the own subscribers: {error}"
            raise EventUnconfirmedError(message.message_id, topic, reason) from error
