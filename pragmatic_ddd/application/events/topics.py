"""Resolves the topic of an event from settings."""

from collections.abc import Callable, Iterable

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.configuration.binding import warn_of_unknown_key
from pragmatic_ddd.application.configuration.sources import (
    keys_of,
    origin_of,
    variable_of,
    variables_of,
)
from pragmatic_ddd.application.configuration.spelling import TYPO, NameMatcher
from pragmatic_ddd.application.events.java_topic_keys import java_topic_keys
from pragmatic_ddd.application.inputs.arguments import implements, is_callable
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.configuration import IConfigurationSource

_misuse = MisuseLog(__name__)

_PREFIX = "event.topic"
_DEFAULT = f"{_PREFIX}.default"
_RULE = "a topic must be 1 to 249 printable ASCII characters without spaces"
_MAX_TOPIC_LENGTH = 249


def _any_topic(_: str) -> None: ...


@attrs.frozen
class ConfigurableTopicResolver:
    """Resolves topics from settings, using the first of these keys that is set.

    ::

        event.topic.subscriber.invoicing    events addressed only to that subscriber
        event.topic.shop.order.paid         events with that name
        event.topic.default                 all other events

    Each setting is read once and cached, so a topic never changes at run time.

    Attributes:
        source: The settings.
        broker_rule: Raises ``ValueError`` for a name that the broker does not allow. Each adapter
            provides one. Without it, only names that no broker allows are rejected.
    """

    source: IConfigurationSource = attrs.field(validator=implements(IConfigurationSource))
    broker_rule: Callable[[str], object] = attrs.field(
        default=_any_topic, validator=is_callable(), kw_only=True
    )
    _topics: dict[str, str | None] = attrs.field(factory=dict, init=False, repr=False)

    def resolve(self, event_type: str, *, subscriber: str | None = None) -> str:
        """Return the topic; see ``ITopicResolver``.

        Raises:
            ConfigurationError: Neither a topic nor a default is set, or the name is invalid.
        """
        for key in _keys(event_type, subscriber):
            topic = self._topic(key)
            if topic is not None:
                return topic
        raise ConfigurationError([f"no topic for {event_type}: set {_DEFAULT}"])

    def has_own_topic(self, event_type: str) -> bool:
        """Return whether a setting names the topic of this event or job."""
        return self._topic(f"{_PREFIX}.{event_type}") is not None

    def topic_of_subscriber(self, subscriber: str) -> str | None:
        """Return the topic that a setting names for this subscriber, if any."""
        return self._topic(f"{_PREFIX}.subscriber.{subscriber}")

    def check(self, event_types: Iterable[type[DomainEvent]]) -> None:
        """Validate the topics of these events at startup, instead of at their first send.

        Misspelt topic keys, and those that only the Java framework reads, are logged as warnings.

        Raises:
            ConfigurationError: Lists every topic that is unset or invalid.
        """
        problems: list[str] = []
        event_types = list(event_types)
        java_keys = list(java_topic_keys(self.source, event_types))
        for java_key in java_keys:
            if not java_key.is_replaced:
                _misuse.always("java-setting").warn("%s", java_key.problem)
        valid = [f"{_PREFIX}.{event.event_type}" for event in event_types]
        self._warn_of_near_misses([*valid, *(java_key.key for java_key in java_keys)])
        for event_type in event_types:
            try:
                self.resolve(event_type.event_type)
            except ConfigurationError as error:
                problems.extend(error.problems)
        if problems:
            raise ConfigurationError(list(dict.fromkeys(problems)))

    def _warn_of_near_misses(self, valid: list[str]) -> None:
        """Log a misspelt key that leaves its event on the default topic."""
        unset = {variable_of(key): key for key in valid if self.source.get(key) is None}
        default = f"{_PREFIX}.default"  # a lower layer may set it, and hide the misspelling
        unset[variable_of(default)] = default
        known = {*valid, *map(variable_of, valid), default, variable_of(default)}
        names = {key: key + origin_of(self.source, key) for key in map(str, keys_of(self.source))}
        names |= {name: start + name for start, name in variables_of(self.source)}
        for name in sorted(names.keys() - known):
            if near := NameMatcher(unset).nearest(variable_of(name), TYPO):
                warn_of_unknown_key(names[name], unset[near])

    def _topic(self, key: str) -> str | None:
        if key not in self._topics:
            topic = self.source.get(key)
            self._topics[key] = None if topic is None else self._checked(key, topic)
        return self._topics[key]

    def _checked(self, key: str, topic: object) -> str:
        if not isinstance(topic, str) or not _is_topic(topic):
            raise ConfigurationError([f"{key} = {short_repr(topic)}: {_RULE}"])
        try:
            synchronous_result("broker_rule", self.broker_rule(topic))
        except ValueError as error:
            raise ConfigurationError([f"{key} = {short_repr(topic)}: {error}"]) from error
        return topic


def _keys(event_type: str, subscriber: str | None) -> list[str]:
    of_subscriber = [] if subscriber is None else [f"{_PREFIX}.subscriber.{subscriber}"]
    return [*of_subscriber, f"{_PREFIX}.{event_type}", _DEFAULT]


def _is_topic(topic: str) -> bool:
    is_plain = topic.isascii() and topic.isprintable() and " " not in topic
    return is_plain and 0 < len(topic) <= _MAX_TOPIC_LENGTH
