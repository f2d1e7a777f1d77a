"""Tracks whether a consumer's client can reach the cluster, for the health checks.

The client reports that all its connections are down, but not that one is up again. It also makes
that report while the cluster is reachable, as in a rolling restart. A metadata request therefore
decides both.
"""

from typing import Final

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException

_ALL_DOWN: Final = KafkaError._ALL_BROKERS_DOWN  # noqa: SLF001 - a public constant
_PROBE_SECONDS: Final = 1.0  # it holds up the reader thread


@attrs.define(eq=False)
class ConnectionWatch:
    """Written by the reader thread, and read by others.

    Attributes:
        topic: The topic to ask about. It need not exist, and is not created.
        is_connected: Whether a broker has responded to the latest probe.
    """

    topic: str
    is_connected: bool = attrs.field(default=False, init=False)
    _needs_probe: bool = attrs.field(default=True, init=False)

    def note(self, error: KafkaError) -> None:
        """Take an error from the client's error callback."""
        if error.code() == _ALL_DOWN:
            self._needs_probe = True

    def probe_if_needed(self, client: Consumer) -> None:
        """Send a request, unless the connection is known to be up."""
        if not self._needs_probe:
            return
        try:
            client.list_topics(self.topic, timeout=_PROBE_SECONDS)
        except KafkaException:  # the error callback logs the cause
            self.is_connected = False
        else:
            self.is_connected = True
            self._needs_probe = False
