"""What changes for an in-process event manager when an ``Application`` uses it."""

from collections.abc import Callable

import attrs

from pragmatic_ddd.application.event_origin import with_origin
from pragmatic_ddd.application.events import SubscriberRegistry
from pragmatic_ddd.application.payloads import body_of
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.ports import IEventManager, IEventSerializer, OutboxMessage


@attrs.define(eq=False)
class ApplicationLink:
    """The ``internals`` of an in-process event manager.

    Attributes:
        registry: The event manager's own subscribers.
        allow_restart: Lets the event manager start again, unless it is running.
        application: Stores events for the application's subscribers, if there is one.
    """

    registry: SubscriberRegistry
    allow_restart: Callable[[], None] = attrs.field(repr=False)
    application: IEventManager | None = attrs.field(default=None, init=False, repr=False)

    def attach(self, application: IEventManager) -> None:
        """Prepare the event manager for one start of an application."""
        self.allow_restart()
        self.application = application

    def event_of(self, message: OutboxMessage, serializer: IEventSerializer) -> DomainEvent | None:
        """Deserialize a message. Return ``None`` if that fails, but only the application needs it.

        Another worker may know its class, and a delivery that fails blocks only its subscriber.
        """
        try:
            event = serializer.deserialize(
                body_of(message), event_type=message.event_type, event_version=message.event_version
            )
        except Exception:  # a custom serializer can raise anything
            if self.application is None or self.registry.subscribers():
                raise
            return None
        return with_origin(event, message)

    def application_for(self, event: DomainEvent, subscriber: str | None) -> IEventManager | None:
        """Return ``application``, unless a direct publish names one of the own subscribers."""
        own = self.registry.subscribers().get(event.event_type, ())
        return None if any(found.code == subscriber for found in own) else self.application
