"""Detects poison messages: those that crash the process that handles them.

A quorum queue counts requeues, but a clean shutdown requeues every prefetched message too. A high
count therefore only makes a message *suspect*. A suspect message is handled with no other handler
running, and an empty queue, its *marker*, exists during each attempt. A crash leaves the marker::

    <group>-attempt-<hash of the message's key>-<number of the crash>

If a marker cannot be declared, the attempt runs without it. Markers expire after a day, and a
redriven copy does not see them, because it has another key.
"""

import contextlib
import hashlib
import threading
import time
from collections.abc import Iterator
from typing import Final

import attrs
from amqp.exceptions import AccessRefused

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.diagnosis import Finding, Severity
from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.errors import ACCESS_REFUSED, LinkLostError
from pragmatic_ddd_rabbitmq.topology import exists, spare_channel
from pragmatic_ddd_rabbitmq.transport import AmqpChannel

_logger = get_logger(__name__)

# One marker may be left by an unrelated kill, or belong to an attempt that runs in another process.
MAX_CRASHES: Final = 2
_ARGUMENTS: Final = {"x-queue-type": "classic", "x-expires": 24 * 60 * 60 * 1000}


class PoisonMessageError(Exception):
    """Consumers crashed while they were handling only this message."""

    def __str__(self) -> str:
        return (
            f"possible poison message: {MAX_CRASHES} consumers crashed or hung while they were "
            f"handling only this message"
        )


@attrs.define(eq=False, kw_only=True)
class CrashMarkers:
    """The markers of one consumer, which makes one marked attempt at a time. Thread-safe.

    Each change uses its own connection, because an attempt can outlive that of the consumer.
    """

    group: str
    connector: Connector
    timeout_seconds: float
    _own: set[str] = attrs.field(factory=set, init=False)  # declared here, and not deleted yet
    _is_closed: bool = attrs.field(default=False, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def crashes(self, link: BrokerLink, key: str) -> int:
        """Count the markers that other processes have left, or raise ``LinkLostError``."""
        with link.synchronous(time.monotonic() + self.timeout_seconds) as channel:
            for count, name in enumerate(_names(self.group, key)):
                if name in self._own or not exists(channel, "queue", name):
                    return count
        return MAX_CRASHES

    @contextlib.contextmanager
    def marking(self, key: str, crashes: int) -> Iterator[None]:
        """Keep a message's next marker on the broker while the block runs."""
        with self._lock:
            if not self._is_closed:
                self._declare(_names(self.group, key)[crashes])
        try:
            yield
        finally:
            self._unmark()

    def close(self) -> None:
        """Delete the marker of a running attempt: a shutdown is not a crash."""
        self._is_closed = True
        self._unmark()

    def _declare(self, name: str) -> None:
        self._own.add(name)  # even after an error, the queue may exist
        try:
            with self._channel() as channel:
                channel.queue_declare(name, durable=True, auto_delete=False, arguments=_ARGUMENTS)
        except LinkLostError as lost:
            if lost.code == ACCESS_REFUSED:  # reported at the start
                self._own.discard(name)
            else:
                _logger.warning("cannot declare %s, so a crash is not counted: %s", name, lost)

    def _unmark(self) -> None:
        """Delete the marker of the last attempt, and any that an outage has left."""
        with self._lock:
            for name in list(self._own):
                try:
                    with self._channel() as channel:
                        channel.queue_delete(name)
                except LinkLostError as lost:
                    _logger.warning("cannot delete %s, which may count as a crash: %s", name, lost)
                    return
                self._own.remove(name)

    @contextlib.contextmanager
    def _channel(self) -> Iterator[AmqpChannel]:
        deadline = time.monotonic() + self.timeout_seconds
        link = self.connector.connect("crash marker", deadline)
        try:
            with link.synchronous(deadline) as channel:
                yield channel
        finally:
            link.close(deadline)


def missing_permission(channel: AmqpChannel, group: str) -> Iterator[Finding]:
    """Yield a warning unless the user may declare markers. It deletes one that cannot exist."""
    try:
        with spare_channel(channel) as spare:
            spare.queue_delete(_names(group, "")[0])
    except AccessRefused:
        yield Finding(
            check="topics",
            severity=Severity.WARNING,
            problem=f"crashes of group {group} cannot be recorded, so an event that crashes its "
            f"consumer is redelivered instead of being dead-lettered",
            fix=f"grant the consumer's user the configure permission on {group}-attempt-.*",
        )


def _names(group: str, key: str) -> list[str]:
    digest = hashlib.sha256(key.encode(errors="replace")).hexdigest()[:32]
    return [f"{group}-attempt-{digest}-{number}" for number in range(1, MAX_CRASHES + 1)]
