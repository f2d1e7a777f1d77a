"""Read settings from files, mappings or the environment into frozen, validated config classes.

For example::

    outbox.poll-interval = 5min   ->   OutboxRelayConfig.poll_interval = timedelta(minutes=5)
"""

from pragmatic_ddd import _moved_modules
from pragmatic_ddd.application.configuration.binding import bind
from pragmatic_ddd.application.configuration.setting_types import duration
from pragmatic_ddd.application.configuration.sources import (
    EnvironmentConfigurationSource,
    LayeredConfigurationSource,
    MappingConfigurationSource,
    TomlConfigurationSource,
)

__all__ = [
    "EnvironmentConfigurationSource",
    "LayeredConfigurationSource",
    "MappingConfigurationSource",
    "TomlConfigurationSource",
    "bind",
    "duration",
]


_moved_modules.register(
    __name__,
    {
        "durations": "setting_types",
        "environment": "sources",
        "layers": "sources",
        "mapping": "sources",
        "toml": "sources",
    },
)
