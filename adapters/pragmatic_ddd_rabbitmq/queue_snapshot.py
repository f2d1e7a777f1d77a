"""Reads a group's dead-letter queue without consuming it.

AMQP cannot peek. A snapshot holds every message unacknowledged, and closing the connection requeues
them. These properties of RabbitMQ 3.10 and 4.2 determine the design:

- A quorum queue keeps its order only if one consumer takes and returns all messages. ``basic.get``
  and partial reads reorder it. Bodies therefore go to a temporary file.
- Held messages are invisible to others. An exclusive queue serves as a lock, and since requeueing
  can outlast the lock, the next reader also waits until the queue has no consumer.
- Every kind of requeue counts toward RabbitMQ 4's delivery limit, at which the message is deleted.
  Unless the queue was declared without a limit, the messages are *renewed* well before that: each
  is replaced by a copy, whose count starts at zero.
"""

import contextlib
import os
import tempfile
import time
from collections.abc import Iterable, Iterator
from typing import IO, Any, Final

import amqp
import attrs
from amqp.exceptions import AccessRefused, NotFound, ResourceLocked

from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.config import QUORUM, RabbitMqConfig
from pragmatic_ddd_rabbitmq.errors import LinkLostError
from pragmatic_ddd_rabbitmq.messages import DELIVERY_COUNT, ReceivedMessage, received
from pragmatic_ddd_rabbitmq.topology import (
    DEFAULT_DELIVERY_LIMIT,
    FIRST_WITH_DELIVERY_LIMIT,
    GroupTopology,
    spare_channel,
)
from pragmatic_ddd_rabbitmq.transport import AmqpChannel

_MAX_PREFETCH: Final = 65_535
_RENEW_AT_RETURNS: Final = DEFAULT_DELIVERY_LIMIT // 2
_POLL_SECONDS: Final = 0.02
_MAX_BUFFERED_BYTES: Final = 4 * 1024 * 1024


@attrs.frozen
class HeldMessage:
    """An unacknowledged message. Its body is in the snapshot's file, not in ``message``."""

    message: ReceivedMessage
    properties: dict[str, Any]
    position: int
    size_bytes: int


@attrs.define(eq=False)
class QueueSnapshot:
    """The messages of a dead-letter queue. Its methods raise ``LinkLostError``. Not thread-safe.

    Attributes:
        messages: The messages, in the order of the queue.
        exists: Whether the broker has the queue.
    """

    _config: RabbitMqConfig
    _topology: GroupTopology
    _link: BrokerLink
    _bodies: IO[bytes]
    messages: list[HeldMessage] = attrs.field(factory=list, init=False)
    exists: bool = attrs.field(default=False, init=False)
    _channel: Any = attrs.field(default=None, init=False)  # on which the messages are held

    def take(self) -> None:
        """Wait for other readers, then receive all messages."""
        self.exists = self._count() is not None
        if not self.exists:
            return
        self._lock()
        is_limited = self._may_be_limited()
        self._receive_all(check_renewal=is_limited)
        if is_limited and any(held.message.returns >= _RENEW_AT_RETURNS for held in self.messages):
            self._renew()
            self._receive_all(check_renewal=False)

    def body(self, held: HeldMessage) -> bytes:
        """Return a message's body, even after ``release``."""
        self._link.poll()  # going through a long queue can outlast the heartbeat
        self._bodies.seek(held.position)
        return self._bodies.read(held.size_bytes)

    def remove(self, messages: Iterable[HeldMessage]) -> None:
        """Acknowledge messages, and wait until the broker has received that."""
        with self._calls():
            for held in messages:
                self._channel.basic_ack(held.message.delivery_tag)
            self._channel.tx_commit()

    def release(self) -> None:
        """Requeue the remaining messages and disconnect. Idempotent."""
        self._link.close(self._deadline())

    @property
    def _queue(self) -> str:
        return self._topology.dead_letter

    def _deadline(self) -> float:
        return time.monotonic() + self._config.confirm_timeout.total_seconds()

    def _calls(self) -> contextlib.AbstractContextManager[AmqpChannel]:
        return self._link.synchronous(self._deadline())

    def _count(self) -> tuple[int, int] | None:
        """Return the numbers of ready messages and of consumers, or ``None`` without a queue."""
        with self._calls() as channel, contextlib.suppress(NotFound):
            with spare_channel(channel) as spare:
                found = spare.queue_declare(self._queue, passive=True)
            return found.message_count, found.consumer_count
        return None

    def _attempts(self) -> Iterator[None]:
        deadline = self._deadline()
        while time.monotonic() < deadline:
            yield
            time.sleep(_POLL_SECONDS)
        raise LinkLostError(
            "another operator or consumer is reading the queue; try again when it has finished"
        )

    def _lock(self) -> None:
        for _ in self._attempts():
            with self._calls() as channel, contextlib.suppress(ResourceLocked):
                with spare_channel(channel) as spare:
                    arguments = {"x-queue-type": "classic"}
                    spare.queue_declare(f"{self._queue}-lock", exclusive=True, arguments=arguments)
                return

    def _may_be_limited(self) -> bool:
        if self._link.server_version < FIRST_WITH_DELIVERY_LIMIT:
            return False
        if self._topology.queue_type == QUORUM.name:
            with self._calls() as channel, contextlib.suppress(AccessRefused):
                return bool(self._topology.mismatch(channel, self._queue, is_unlimited=True))
        return True  # a queue that the user created may have any type

    def _receive_all(self, *, check_renewal: bool) -> None:
        count = 0
        for _ in self._attempts():
            count, consumers = self._count() or (0, 0)
            if not consumers:
                break
        if count and check_renewal:
            self._check_renewal()
        self.messages = []
        with self._calls() as channel:
            self._channel = channel.connection.channel()
            # Closing a channel drops the end of a burst of separate acknowledgements.
            self._channel.tx_select()
        while len(self.messages) < count:
            self._receive(min(count - len(self.messages), _MAX_PREFETCH))

    def _receive(self, count: int) -> None:
        total, deadline = len(self.messages) + count, self._deadline()

        def hold(delivery: Any) -> None:  # noqa: ANN401  # py-amqp is untyped
            nonlocal deadline
            if len(self.messages) < total:  # later ones arrive after acknowledgements
                self._hold(delivery)
                deadline = self._deadline()

        with self._calls():
            self._channel.basic_qos(0, count, a_global=False)
            self._channel.basic_consume(self._queue, callback=hold)
        while True:
            self._link.poll()
            self._link.check()
            if len(self.messages) == total:
                return
            if time.monotonic() > deadline:
                raise LinkLostError(f"received only {len(self.messages)} of {total} messages")
            self._link.transport.wait(_POLL_SECONDS)

    def _hold(self, delivery: Any) -> None:  # noqa: ANN401
        message = received(delivery, queue=self._queue, session=0)
        position = self._bodies.seek(0, os.SEEK_END)
        size = self._bodies.write(message.body)
        self.messages.append(
            HeldMessage(attrs.evolve(message, body=b""), delivery.properties, position, size)
        )

    def _check_renewal(self) -> None:
        """Fail before using up a delivery if publishing is forbidden or blocked."""
        try:
            with self._calls() as channel, spare_channel(channel) as spare:
                spare.tx_select()
                spare.publish(self._queue, "", amqp.Message(b""))
                spare.tx_rollback()
        except LinkLostError as lost:
            raise LinkLostError(
                f"reading counts toward the queue's delivery limit, so it requires publishing to "
                f"exchange {self._queue}, which failed: {lost}"
            ) from lost

    def _renew(self) -> None:
        """Replace every message, so that the order is kept. An interruption leaves a duplicate."""
        with self._calls() as channel:
            publishing = channel.connection.channel()
            publishing.tx_select()
        for held in self.messages:
            headers = dict(held.message.headers)
            headers.pop(DELIVERY_COUNT, None)
            properties = {**held.properties, "application_headers": headers, "delivery_mode": 2}
            properties.pop("user_id", None)  # RabbitMQ rejects that of another user
            copy = amqp.Message(self.body(held), **properties)
            with self._calls():
                publishing.publish(self._queue, held.message.routing_key, copy)
                publishing.tx_commit()  # raises unless the queue has stored it
            self.remove([held])
        with self._calls():
            self._channel.close()


@contextlib.contextmanager
def snapshot_of(config: RabbitMqConfig, group: str) -> Iterator[QueueSnapshot]:
    """Hold the dead letters of a group, or raise ``LinkLostError``."""
    deadline = time.monotonic() + config.connect_timeout.total_seconds()
    with tempfile.SpooledTemporaryFile(_MAX_BUFFERED_BYTES) as bodies:
        link = Connector.of(config).connect("dead letters", deadline)
        snapshot = QueueSnapshot(config, config.topology_of(group), link, bodies)
        try:
            snapshot.take()
            yield snapshot
        finally:
            snapshot.release()
