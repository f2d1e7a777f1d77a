"""Properties of librdkafka that a user adds: all but those on which a promise rests."""

import logging
import re
from collections.abc import Iterable
from typing import Final

import attrs

from pragmatic_ddd.ports.configuration import IConfigurationSource

_logger = logging.getLogger(__name__)

# A comma before whitespace or before a property name; all names but these few contain a dot.
_SEPARATOR: Final = re.compile(
    r",(?=\s|$|(?:\w+\.[\w.]+|\w+_cb|acks|debug|log_level|logger|partitioner|retries)\s*=)"
)

# The adapter installs its own callbacks, commits offsets itself and reads no statistics.
_UNUSED: Final = frozenset(
    {"auto.commit.enable", "auto.commit.interval.ms", "error_cb", "statistics.interval.ms"}
)

# Set by the adapter, from other settings of its own or because order and confirmation need them.
_OWN: Final = frozenset(
    {
        "acks",
        "allow.auto.create.topics",
        "auto.offset.reset",
        "batch.num.messages",
        "bootstrap.servers",
        "client.id",
        "delivery.report.only.error",
        "delivery.timeout.ms",
        "enable.auto.commit",
        "enable.auto.offset.store",
        "enable.gapless.guarantee",
        "enable.idempotence",
        "enable.partition.eof",
        "group.id",
        "group.instance.id",
        "group.protocol",
        "heartbeat.interval.ms",
        "linger.ms",
        "logger",
        "max.in.flight",
        "max.in.flight.requests.per.connection",
        "max.poll.interval.ms",
        "message.max.bytes",
        "message.send.max.retries",
        "message.timeout.ms",
        "metadata.broker.list",
        "partitioner",
        "queue.buffering.max.ms",
        "request.required.acks",
        "request.timeout.ms",
        "retries",
        "sasl.mechanism",
        "sasl.mechanisms",
        "sasl.password",
        "sasl.username",
        "security.protocol",
        "session.timeout.ms",
        "ssl.ca.location",
        "ssl.certificate.location",
        "ssl.key.location",
        "ssl.key.password",
        "topic.metadata.propagation.max.ms",
        "transactional.id",
    }
)


def extra_settings(lines: Iterable[str]) -> dict[str, str]:
    """Return properties by name; of a line that is wrong only the name is shown.

    Args:
        lines: Each ``name=value``.

    Raises:
        ValueError: A line is no such pair, or names a property that is the adapter's own.
        TypeError: One is no text.
    """
    settings: dict[str, str] = {}
    for position, line in enumerate(lines):
        if not isinstance(line, str):
            raise TypeError(f"client_settings[{position}]: give a str such as name=value")
        name, separator, value = line.partition("=")
        name = name.strip()
        if not separator or not name:
            raise ValueError(f"client_settings[{position}]: name=value")
        if name in _OWN or name in settings:
            raise ValueError(
                f"client_settings[{position}]: {name} is set elsewhere, or belongs to this adapter"
            )
        settings[name] = value.strip()
    return settings


def warn_of_unused(lines: Iterable[str]) -> None:
    """Log a warning for each property that has no effect with this adapter."""
    for name in sorted(_UNUSED.intersection(extra_settings(lines))):
        _logger.warning("kafka.client-settings: %s has no effect here; remove it", name)


@attrs.frozen(eq=False)
class ClientSettingsSource:
    """Wraps a source so that ``kafka.client-settings`` is not split at commas inside a value."""

    source: IConfigurationSource

    def get(self, key: str) -> object:
        value = self.source.get(key)
        if key == "kafka.client-settings" and isinstance(value, str) and value.strip():
            return [line.strip() for line in _SEPARATOR.split(value)]
        return value

    def __getattr__(self, name: str) -> object:
        return getattr(self.source, name)  # the optional methods, such as keys and origin
