"""Warns if the events of one versioned aggregate type go to several topics."""

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain import Job
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_app.wiring.messaging import Messaging

_misuse = MisuseLog(__name__)


@attrs.define(eq=False)
class SplitTopicCheck:
    """Compares the events that this process stores, because no class declares its aggregate."""

    messaging: Messaging
    # Pairs of aggregate type and event type.
    _checked: set[tuple[str, str]] = attrs.field(factory=set, init=False)
    # The first event type of each aggregate type, and its topic.
    _first_routes: dict[str, tuple[str, str]] = attrs.field(factory=dict, init=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)

    def __call__(self, message: OutboxMessage) -> None:
        key = (message.aggregate_type, message.event_type)
        if message.aggregate_version is None or key in self._checked:
            return
        self._checked.add(key)
        if self._is_job(message.event_type):  # it has its own subscriber, and often its own topic
            return
        topic = self._ordered_topic(message.event_type)
        if topic is None:
            return
        route = (message.event_type, topic)
        first_event, first_topic = self._first_routes.setdefault(message.aggregate_type, route)
        if topic != first_topic:
            self._misuse.once("aggregate-on-several-topics", message.aggregate_type).warn(
                "%s sends %s to topic %s and %s to topic %s, so its events can overtake each "
                "other: give them one topic. If no subscriber needs their order, filter this "
                "warning by its code",
                message.aggregate_type,
                first_event,
                first_topic,
                message.event_type,
                topic,
            )

    def _is_job(self, event_type: str) -> bool:
        jobs = (event for event in self.messaging.events if issubclass(event, Job))
        return any(job.event_type == event_type for job in jobs)

    def _ordered_topic(self, event_type: str) -> str | None:
        """Return the event's topic, unless it has a foreign format and so other readers."""
        try:
            (topic,) = self.messaging.topics([(event_type, None)])
        except Exception as error:  # noqa: BLE001  # a custom resolver must not fail the commit
            _misuse.logger.debug("could not resolve the topic of %s: %r", event_type, error)
            return None
        return None if topic in self.messaging.formats else topic
