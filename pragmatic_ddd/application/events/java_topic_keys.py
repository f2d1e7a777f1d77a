"""Finds the topic keys of the Java framework, which name an event by its Java class.

They are reported and not read: events are routed by their stable name, and following such a key
would move events to a topic that running consumers do not read.
"""

import re
from collections.abc import Iterator, Sequence

import attrs

from pragmatic_ddd.application.configuration.sources import keys_of, origin_of
from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.ports.configuration import IConfigurationSource

_PREFIX = "event.topic."
_EVENT_KEY = re.compile(r"event\.topic\.event\.(?P<event>.+)")
_SUBSCRIBER_KEY = re.compile(r"event\.topic\.subscriber\.(?P<event>[^#]+)#(?P<subscriber>.+)")
_CLASS_NAME = re.compile(r"[A-Z][\w$]*")


@attrs.frozen
class JavaTopicKey:
    """A Java topic key that is set.

    Attributes:
        key: The key.
        origin: Where it is set, as a suffix for messages.
        replacement: The key that has its effect here.
        is_replaced: Whether that key is set too, as in a file that both frameworks read.
    """

    key: str
    origin: str
    replacement: str
    is_replaced: bool

    @property
    def problem(self) -> Problem:
        """The warning for a key that is not replaced."""
        return warning(
            f"setting {self.key}{self.origin} is ignored, because only Java reads this form",
            f"to use its topic, set {self.replacement}",
        )


def java_topic_keys(
    source: IConfigurationSource, events: Sequence[type[DomainEvent]]
) -> Iterator[JavaTopicKey]:
    """Yield the Java topic keys in a source."""
    names = {
        name: event.event_type
        for event in events
        for name in (event.__name__, *event.event_aliases, event.event_type)
    }
    own_keys = [
        _PREFIX + name for event in events for name in (event.event_type, *event.event_aliases)
    ]
    likely = [f"{_PREFIX}event.{name}" for name in names]  # the environment lists no keys
    for key in dict.fromkeys([*map(str, keys_of(source)), *likely]):
        found = _EVENT_KEY.fullmatch(key) or _SUBSCRIBER_KEY.fullmatch(key)
        if found is None or key in own_keys or (topic := source.get(key)) is None:
            continue
        event = found["event"]
        if event not in names and not _CLASS_NAME.fullmatch(event):
            continue
        if subscriber := found.groupdict().get("subscriber"):
            replacement = f"{_PREFIX}subscriber.{subscriber}"
            is_replaced = source.get(replacement) is not None
        elif event in names:
            replacement = _PREFIX + names[event]
            is_replaced = source.get(replacement) is not None
        else:  # the class may have another name here
            replacement = f"{_PREFIX}<event name>"
            is_replaced = any(source.get(own_key) == topic for own_key in own_keys)
        yield JavaTopicKey(key, origin_of(source, key), replacement, is_replaced)
