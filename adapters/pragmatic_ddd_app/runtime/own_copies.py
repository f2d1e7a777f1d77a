"""Drops a service's own events when they come back on a topic that it shares with others."""

from collections.abc import Callable, Collection, Sequence

import attrs

from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.message_headers import STORED_FOR
from pragmatic_ddd_app.declarations.subscription import Subscription, subscribed_names


class OwnCopyFilter:
    """Passes on the received events, except those that their sender has stored for this service.

    Another shard or environment has the service's name. If it has another group, its events are
    dropped too, unless a subscriber asks for them with ``topic=``, as in a reporting copy.

    Args:
        service: The service's name.
        group: Its consumer group.
        subscriptions: Its subscribers that consume a topic.
        submit: Stores events, and returns the names that have a subscriber.
    """

    def __init__(
        self,
        service: str,
        group: str,
        subscriptions: Sequence[Subscription],
        submit: Callable[[Sequence[ReceivedEvent]], Collection[str]],
    ) -> None:
        self._service = service
        self._group = group
        self._submit = submit
        self._named = subscribed_names(subscriptions)

    def submit(self, events: Sequence[ReceivedEvent]) -> Collection[str]:
        """Store the events of others, and return the names that need no warning."""
        wanted = []
        own_names = set()
        for event in events:
            if STORED_FOR not in event.message.headers:
                wanted.append(event)
            elif self._is_own(event):
                own_names.add(event.message.event_type)
            else:
                wanted.append(_without_mark(event))
        return own_names.union(self._submit(wanted) if wanted else ())

    def _is_own(self, event: ReceivedEvent) -> bool:
        service, _, group = event.message.headers[STORED_FOR].partition(" ")
        if service != self._service:
            return False
        return group == self._group or event.message.event_type not in self._named


def _without_mark(event: ReceivedEvent) -> ReceivedEvent:
    headers = dict(event.message.headers)
    del headers[STORED_FOR]
    return attrs.evolve(event, message=attrs.evolve(event.message, headers=headers))
