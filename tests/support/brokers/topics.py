"""Route all events of a run to one topic."""

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver


def group_of(topic: str) -> str:
    """Return the group of a run's consumers."""
    return f"{topic}-consumers"


def only(topic: str) -> ConfigurableTopicResolver:
    """Return a resolver that routes every event to that topic."""
    return ConfigurableTopicResolver(MappingConfigurationSource({"event.topic.default": topic}))
