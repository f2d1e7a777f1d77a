"""An event manager that calls subscribers in the publishing thread."""

import datetime as dt
from collections.abc import Sequence

import attrs

from pragmatic_ddd.application.events import Dispatcher, Lifecycle, SubscriberRegistry
from pragmatic_ddd.application.events.delays import DelayLimitation
from pragmatic_ddd.application.events.manager_base import EventManagerBase
from pragmatic_ddd.application.inputs.arguments import implements, of_type
from pragmatic_ddd.application.metrics import NoMetrics, record_metric
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd.errors import BrokerUnavailableError, EventPublishError
from pragmatic_ddd.ports import (
    IEventMetrics,
    IEventSerializer,
    OutboxMessage,
    PublishPath,
    Receipt,
)
from pragmatic_ddd_local.application_link import ApplicationLink
from pragmatic_ddd_local.confirmation import TOPIC, confirm, receipt_for

_KEPT_IN_APPLICATION = 100


@attrs.define
class InMemoryEventManager(EventManagerBase):
    """Delivers events synchronously to in-process subscribers, without a broker.

    All subscribers, including dependent and delayed ones, are called before ``publish`` returns. If
    one fails, publishing fails. An outbox then redelivers the event to all subscribers, including
    those that succeeded. The subscribers of an ``Application`` get an event after these.

    Attributes:
        serializer: Deserializes stored messages.
        metrics: Receives publish and consume metrics.
        longest_call: The maximum call duration that the outbox may assume. It is not enforced,
            because handlers cannot be interrupted.
        published: The successfully published events, in order. In an ``Application``, it keeps
            only the latest 100.
    """

    _is_in_process = True  # for OutboxRelay

    serializer: IEventSerializer = attrs.field(validator=implements(IEventSerializer))
    metrics: IEventMetrics = attrs.field(
        factory=NoMetrics, validator=implements(IEventMetrics), kw_only=True
    )
    longest_call: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=10), validator=of_type(dt.timedelta), kw_only=True
    )
    published: list[DomainEvent] = attrs.field(factory=list, init=False)
    _registry: SubscriberRegistry = attrs.field(factory=SubscriberRegistry, init=False)
    _lifecycle: Lifecycle = attrs.field(init=False)
    _dispatcher: Dispatcher = attrs.field(init=False)
    internals: ApplicationLink = attrs.field(init=False, repr=False, eq=False)

    def __attrs_post_init__(self) -> None:
        self._lifecycle = Lifecycle(type(self).__name__)
        self._dispatcher = Dispatcher(self._registry, self.metrics)
        self.internals = ApplicationLink(self._registry, self._allow_restart)

    @property
    def side_by_side(self) -> int:
        return 1

    @property
    def delay_limitation(self) -> DelayLimitation:
        """Why ``DELAYED`` subscribers run immediately."""
        return DelayLimitation(
            f"runs immediately, because {type(self).__name__} has no delay",
            "use a broker with a delay setting",
        )

    def publish(
        self, event: DomainEvent, *, subscriber: str | None = None, only_this: bool = False
    ) -> Receipt:
        try:
            self._check_running(event.event_id)
            event = snapshot_of(event)
            application = self.internals.application_for(event, subscriber)
            if application is None:
                receipt = self._call(event, subscriber=subscriber, only_this=only_this, final=True)
            else:
                if subscriber is None:
                    self._call(event, subscriber=None, only_this=only_this, final=True)
                receipt = application.publish(event, subscriber=subscriber, only_this=only_this)
        except EventPublishError:
            record_metric(
                self.metrics.publish_failed, event.event_type, PublishPath.DIRECT, counted=False
            )
            raise
        self._keep(event)
        record_metric(self.metrics.published, event.event_type, PublishPath.DIRECT)
        return receipt

    def publish_all(self, events: Sequence[DomainEvent]) -> list[Receipt]:
        return [self.publish(event) for event in events]

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self._check_running(message.message_id)
        event = self.internals.event_of(message, self.serializer)
        if event is None:
            return receipt_for([])
        event = snapshot_of(event)
        receipt = self._call(event, subscriber=None, only_this=False, final=False)
        self._keep(event)
        return receipt

    def start(self) -> None:
        self._registry.refuse_unreadable(self.serializer)
        self._registry.close()
        if self._lifecycle.start():
            self.delay_limitation.warn(self.subscribers())

    def shutdown(self) -> None:
        self._lifecycle.shut_down()

    def _allow_restart(self) -> None:
        if self._lifecycle.obstacle() is not None:
            self._lifecycle = Lifecycle(type(self).__name__)

    def _call(
        self, event: DomainEvent, *, subscriber: str | None, only_this: bool, final: bool
    ) -> Receipt:
        outcomes = self._dispatcher.dispatch(
            event, subscriber=subscriber, only_this=only_this, final=final
        )
        confirm(event.event_id, outcomes)
        return receipt_for(outcomes)

    def _keep(self, event: DomainEvent) -> None:
        self.published.append(event)
        if self.internals.application is not None:
            del self.published[:-_KEPT_IN_APPLICATION]

    def _check_running(self, event_id: str) -> None:
        obstacle = self._lifecycle.obstacle()
        if obstacle is not None:
            raise BrokerUnavailableError(event_id, TOPIC, obstacle)
