"""An event manager that stores events for an application's subscribers, without a broker."""

import datetime as dt
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd.application.events import Lifecycle, SubscriberRegistry
from pragmatic_ddd.application.events.manager_base import EventManagerBase
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.application.metrics import record_metric
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventDeserializationError,
    EventPublishError,
    InboxUnavailableError,
)
from pragmatic_ddd.ports import IEventMetrics, IEventSerializer, OutboxMessage, PublishPath, Receipt
from pragmatic_ddd.ports.consumer import Addressee, IIntake, ReceivedEvent
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT, current_claims
from pragmatic_ddd_local.confirmation import TOPIC

_RECEIPT = Receipt(STORED_RECEIPT)


@attrs.define(eq=False, kw_only=True)
class DurableEventManager(EventManagerBase):
    """Confirms an event once it is stored for every subscriber. It calls no handler itself.

    Attributes:
        passes_claims: Whether the delivery store may mark outbox rows as sent; see ``OutboxClaim``.
        check_direct: May reject the name and the addressed subscriber of an event in ``publish``.
    """

    intake: IIntake
    serializer: IEventSerializer
    metrics: IEventMetrics
    longest_call: dt.timedelta
    passes_claims: bool = False
    check_direct: Callable[[str, str | None], None] = lambda _name, _subscriber: None
    side_by_side: int = attrs.field(default=1, init=False)
    publishes_runs: bool = attrs.field(default=True, init=False)
    _registry: SubscriberRegistry = attrs.field(factory=SubscriberRegistry, init=False)
    _lifecycle: Lifecycle = attrs.field(
        factory=lambda: Lifecycle("DurableEventManager"), init=False
    )

    def publish(
        self, event: DomainEvent, *, subscriber: str | None = None, only_this: bool = False
    ) -> Receipt:
        if subscriber is not None:
            self._registry.one(event.event_type, subscriber)
        self.check_direct(event.event_type, subscriber)
        message = direct_message(event, self.serializer)
        addressee = Addressee(subscriber=subscriber, only_this=only_this)
        self._store([ReceivedEvent(message=message, addressee=addressee)])
        record_metric(self.metrics.published, event.event_type, PublishPath.DIRECT)
        return _RECEIPT

    def publish_all(self, events: Sequence[DomainEvent]) -> list[Receipt]:
        return [self.publish(event) for event in events]

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self._store([self._from_outbox(message)])
        return _RECEIPT

    def publish_runs(
        self, runs: Sequence[Sequence[OutboxMessage]]
    ) -> Sequence[Sequence[Receipt | Exception]]:
        try:
            self._store([self._from_outbox(message) for run in runs for message in run])
        except BrokerUnavailableError:
            raise
        except EventPublishError:  # find the invalid message
            return [[self._result(run[0])] for run in runs]
        return [[_RECEIPT] * len(run) for run in runs]

    def start(self) -> None:
        self._registry.close()
        self._lifecycle.start()

    def shutdown(self) -> None:
        self._lifecycle.shut_down()

    def _result(self, message: OutboxMessage) -> Receipt | Exception:
        try:
            return self.publish_stored(message)
        except EventPublishError as error:
            return error

    def _store(self, events: Sequence[ReceivedEvent]) -> None:
        message_id = events[0].message.message_id
        if (obstacle := self._lifecycle.obstacle()) is not None:
            raise BrokerUnavailableError(message_id, TOPIC, obstacle)
        try:
            self.intake.store(events)
        except InboxUnavailableError as error:
            raise BrokerUnavailableError(message_id, TOPIC, str(error)) from error
        except EventDeserializationError as error:
            raise EventPublishError(message_id, TOPIC, error.reason) from error

    def _from_outbox(self, message: OutboxMessage) -> ReceivedEvent:
        claim = current_claims.get().get(message.message_id) if self.passes_claims else None
        return ReceivedEvent(message=message, is_from_outbox=True, outbox_claim=claim)
