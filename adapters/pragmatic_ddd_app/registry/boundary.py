"""Decides from an application's declarations which of its messages leave the service."""

from collections.abc import Collection, Iterable, Sequence

import attrs

from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.declarations.recurring import runs_job
from pragmatic_ddd_app.declarations.subscription import Subscription
from pragmatic_ddd_app.wiring.messaging import Messaging


class Boundary:
    """The rules that senders, consumers and checks share.

    Args:
        messaging: The events and their topics.
        subscriptions: A live view of the declared subscribers.
        served_elsewhere: The names in ``durable.served-elsewhere``.
    """

    def __init__(
        self,
        messaging: Messaging,
        subscriptions: Sequence[Subscription],
        served_elsewhere: Collection[str],
    ) -> None:
        self._messaging = messaging
        self._subscriptions = subscriptions
        self._served_elsewhere = served_elsewhere

    @property
    def jobs(self) -> list[type[Job]]:
        """The local jobs and the commands."""
        return [event for event in self._messaging.events if issubclass(event, Job)]

    @property
    def published(self) -> list[type[DomainEvent]]:
        """The events and the commands that have a topic."""
        routed = self._messaging.routed
        return [event for event in routed if not issubclass(event, Job) or self.is_command(event)]

    def is_command(self, job: type[DomainEvent]) -> bool:
        """Return whether a class is a job that the broker takes to another service."""
        if not (self._messaging.has_broker and issubclass(job, Job)):
            return False
        if job.event_type in self._served_elsewhere:
            return True
        resolver = self._messaging.resolver
        if not isinstance(resolver, ConfigurableTopicResolver):
            return False
        return resolver.has_own_topic(job.event_type) and not self.has_subscriber(job)

    def has_subscriber(self, job: type[DomainEvent]) -> bool:
        """Return whether a declared subscriber runs a job."""
        return any(runs_job(subscription, job) for subscription in self._subscriptions)

    def local_job_names(self) -> set[str]:
        """Return the names and aliases of the jobs that never go to the event manager."""
        return names_of(job for job in self.jobs if not self.is_command(job))

    def command_names(self) -> set[str]:
        """Return the names and aliases of the commands to other services."""
        return names_of(job for job in self.jobs if self.is_command(job))

    def topic_of(self, event_type: str) -> str:
        """Return the topic to which an event is published, or an empty string if it has none."""
        try:
            return "".join(self._messaging.topics([(event_type, None)]))
        except ConfigurationError, LookupError:  # its send reports that
            return ""

    def returns_through_broker(self, event_type: str) -> bool:
        """Return whether own subscribers receive an event from its topic, and not from the sender.

        A foreign format cannot carry the sender's mark, and may change an event or its recipients.
        """
        formats = self._messaging.formats
        return bool(formats) and self.topic_of(event_type) in formats

    def consumed_topics(self, subscription: Subscription, event: type[DomainEvent]) -> list[str]:
        """Return the topics from which a subscriber consumes an event. Most consume none."""
        if subscription.is_local or not self._messaging.has_broker:
            return []
        if subscription.topics:
            return list(subscription.topics)
        names = () if issubclass(event, Job) else (event.event_type, *event.event_aliases)
        topics = [self.topic_of(name) for name in names if self.returns_through_broker(name)]
        if own_topic := self._topic_of_subscriber(subscription.name, event.event_type):
            topics.append(own_topic)
        return list(dict.fromkeys(topics))

    def consumers(self) -> list[Subscription]:
        """Return the subscribers that consume a topic, with only the events that come from one."""
        found = []
        for declared in self._subscriptions:
            events = [
                event for event in declared.event_types if self.consumed_topics(declared, event)
            ]
            if events:
                found.append(attrs.evolve(declared, event_types=events))
        return found

    def names_read_back(self) -> set[str]:
        """Return the names that a subscriber consumes from the topic to which they are sent."""
        return names_of(
            event
            for declared in self._subscriptions
            for event in declared.event_types
            if (topics := self.consumed_topics(declared, event))
            and self.topic_of(event.event_type) in topics
        )

    def _topic_of_subscriber(self, subscriber: str, event_type: str) -> str | None:
        resolver = self._messaging.resolver
        if isinstance(resolver, ConfigurableTopicResolver):
            return resolver.topic_of_subscriber(subscriber)
        try:
            topic = "".join(self._messaging.topics([(event_type, subscriber)]))
        except ConfigurationError, LookupError:  # a custom resolver need not know every route
            return None
        return None if topic == self.topic_of(event_type) else topic


def names_of(events: Iterable[type[DomainEvent]]) -> set[str]:
    """Return the names and aliases of event classes."""
    return {name for event in events for name in (event.event_type, *event.event_aliases)}
