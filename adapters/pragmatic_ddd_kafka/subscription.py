"""Keeps a consumer out of its group while the group has lost its offsets.

Kafka accepts a reset of offsets only while the group has no member.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

import attrs
from confluent_kafka import Consumer, KafkaException

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.consumer.lost_position import LostPositionError
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd_kafka.lost_offsets import OffsetCheck

_logger = get_logger(__name__)

_PROBE_SECONDS: Final = 1.0  # a start does not wait for a cluster that is down
_FRESH_SECONDS: Final = 60.0  # spares the assignments of a start or a deploy another check


@attrs.define(eq=False, kw_only=True)
class Subscription:
    """Joins and leaves the group for one client. Only ``allows`` is thread-safe.

    The offsets are checked before it joins, and again after each assignment once a topic has sent
    a record, because they can also expire while a running process is cut off from the cluster.

    Attributes:
        client: The consumer.
        topics: Its topics.
        subscribe: Subscribes the client to them.
        check: ``None`` if the group may read any topic without an offset.
        is_active: Whether the client is subscribed.
    """

    client: Consumer
    topics: Sequence[str]
    subscribe: Callable[[], None]
    check: OffsetCheck | None
    is_active: bool = attrs.field(default=False, init=False)
    _lost_topics: set[str] = attrs.field(factory=set, init=False)
    _verified_at: dict[str, float] = attrs.field(factory=dict, init=False)
    _received: set[str] = attrs.field(factory=set, init=False)

    def open(self) -> None:
        """Join, unless the offsets are lost or the cluster does not respond at once."""
        if self.check is None:
            self._join()
            return
        self.client.poll(0)  # older clients call the OAuth callback only when polled
        with suppress(KafkaException, LostPositionError):  # ``update`` tries again, and reports it
            self.client.list_topics(self.topics[0], timeout=_PROBE_SECONDS)
            self._join_unless_lost(self.check)

    def allows(self, topic: str) -> bool:
        """Return whether the topic's records may be handled."""
        return self.check is None or topic in self._verified_at

    def note_assignment(self, topics: Iterable[str]) -> None:
        """Have these topics checked again, unless that has just been done."""
        for topic in self._verified_at.keys() & topics:
            if time.monotonic() - self._verified_at[topic] > _FRESH_SECONDS:
                del self._verified_at[topic]

    def note_eviction(self) -> None:
        """Have all topics checked again, because an empty group can be deleted."""
        self._verified_at.clear()

    def note_record(self, topic: str) -> None:
        """Have a topic checked, unless that was done since its last assignment."""
        self._received.add(topic)

    def update(self) -> None:
        """Join, stay in or leave the group. Call it after each poll.

        Raises:
            SourceUnavailableError: The offsets are lost, or cannot be checked.
        """
        if self.check is None:
            return
        if not self.is_active:
            self._join_unless_lost(self.check)
            return
        for topic in self._received - self._verified_at.keys():
            self._verify(self.check, topic)

    def _join_unless_lost(self, check: OffsetCheck) -> None:
        for topic in tuple(self._lost_topics):
            self._verify(check, topic)
        try:
            for topic in self.topics:
                self._verify(check, topic)
        except LostPositionError:
            raise
        except SourceUnavailableError as error:
            # One denied topic must not stop the others. Its first record is checked anyway.
            _logger.debug("joining group %s without a check: %s", check.group, error)
        self._join()

    def _verify(self, check: OffsetCheck, topic: str) -> None:
        try:
            check.verify(self.client, topic)
        except LostPositionError:
            self._lost_topics.add(topic)
            self._leave()
            raise
        self._lost_topics.discard(topic)
        self._verified_at[topic] = time.monotonic()

    def _join(self) -> None:
        self.subscribe()
        self.is_active = True

    def _leave(self) -> None:
        if self.is_active:
            self.client.unsubscribe()  # unlike closing, this also removes a static member
            self.is_active = False
            self._received.clear()
