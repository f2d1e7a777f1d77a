"""Reads a topic without joining a group or committing an offset."""

import contextlib
import datetime as dt
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_kafka.client import LastError, OAuthCallback, oauth_properties, reader_properties
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.messages import ReceivedRecord

_END_OF_PARTITION: Final = KafkaError._PARTITION_EOF  # noqa: SLF001 - a public constant
_POLL_SECONDS: Final = 0.1
_LEADER_CHANGES: Final = (KafkaError.NOT_LEADER_FOR_PARTITION, KafkaError.LEADER_NOT_AVAILABLE)


@attrs.frozen
class TopicReader:
    """Reads ranges of a topic completely, or raises ``KafkaException``."""

    client: Consumer
    topic: str
    timeout: dt.timedelta

    def partitions(self) -> list[int]:
        """Return the topic's partitions; none if it does not exist."""
        return sorted(self.leaders())

    def leaders(self) -> dict[int, int]:
        """Return the id of each partition's leader, which is negative if it has none."""
        seconds = self.timeout.total_seconds()
        self.client.poll(0)  # older clients call the OAuth callback only when polled
        found = self.client.list_topics(self.topic, timeout=seconds).topics[self.topic]
        if found.error is not None and found.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
            raise KafkaException(found.error)
        return {number: partition.leader for number, partition in found.partitions.items()}

    def offsets(self) -> dict[int, range]:
        """Return the current offsets of each partition that has records."""
        offsets = {number: self.offsets_of(number) for number in self.partitions()}
        return {number: found for number, found in offsets.items() if found}

    def committed(self, partitions: Iterable[int]) -> dict[int, int]:
        """Return the group's offset in each partition, which is negative if it has none."""
        wanted = [TopicPartition(self.topic, number) for number in partitions]
        try:
            found = self.client.committed(wanted, timeout=self.timeout.total_seconds())
        except KafkaException as error:
            cause = self.client.poll(0)  # a missing permission is reported only here
            raise KafkaException((cause is not None and cause.error()) or error.args[0]) from error
        if errors := [result.error for result in found if result.error is not None]:
            raise KafkaException(errors[0])
        return {result.partition: result.offset for result in found}

    def offsets_at(self, partitions: Iterable[int], milliseconds: int) -> dict[int, int]:
        """Return each partition's first offset from a time on, unless all its records are older."""
        wanted = [TopicPartition(self.topic, number, milliseconds) for number in partitions]
        found = self.client.offsets_for_times(wanted, timeout=self.timeout.total_seconds())
        if errors := [result.error for result in found if result.error is not None]:
            raise KafkaException(errors[0])
        return {result.partition: result.offset for result in found if result.offset >= 0}

    def records(self, partition: int, offsets: range) -> Iterator[ReceivedRecord]:
        """Yield a partition's records in that range."""
        self.client.assign([TopicPartition(self.topic, partition, offsets.start)])
        while (record := self._next()[1]) is not None and record.offset < offsets.stop:
            yield record
            if record.offset == offsets[-1]:
                return

    def first_records(self, starts: Mapping[int, int]) -> dict[int, ReceivedRecord | None]:
        """Return each partition's first record from an offset, or ``None`` if it has none."""
        assigned = [TopicPartition(self.topic, *start) for start in starts.items()]
        self.client.assign(assigned)
        found: dict[int, ReceivedRecord | None] = {}
        while len(found) < len(starts):
            partition, record = self._next()
            found.setdefault(partition, record)
            self.client.pause([TopicPartition(self.topic, partition)])
        self.client.unassign()
        self.client.resume(assigned)  # a pause outlasts the assignment
        return found

    def offsets_of(self, number: int) -> range:
        """Return a partition's offsets. Wait for its leader, as in a new topic or a failover."""
        seconds = self.timeout.total_seconds()
        deadline = time.monotonic() + seconds
        partition = TopicPartition(self.topic, number)
        while True:
            try:
                return range(*self.client.get_watermark_offsets(partition, timeout=seconds))
            except KafkaException as error:
                if error.args[0].code() not in _LEADER_CHANGES or time.monotonic() > deadline:
                    raise
            time.sleep(_POLL_SECONDS)

    def _next(self) -> tuple[int, ReceivedRecord | None]:
        """Return a partition and its next record, or ``None`` at its end."""
        deadline = time.monotonic() + self.timeout.total_seconds()
        while time.monotonic() < deadline:
            message = self.client.poll(_POLL_SECONDS)
            if message is None:
                continue
            error, partition = message.error(), message.partition() or 0
            if error is None:
                return partition, ReceivedRecord.of(message)
            if error.code() == _END_OF_PARTITION:
                return partition, None
            if error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # the group is not used
                raise KafkaException(error)
        raise KafkaException(KafkaError(KafkaError.REQUEST_TIMED_OUT))


@contextlib.contextmanager
def open_reader(
    config: KafkaConfig, group: str, topic: str, oauth_callback: OAuthCallback | None
) -> Iterator[TopicReader]:
    """Connect for the duration of the block, and translate errors to ``InfrastructureError``."""
    last_error = LastError()
    properties = reader_properties(config, group) | oauth_properties(config, oauth_callback)
    try:
        client = Consumer(properties | {"error_cb": last_error.note})
        with contextlib.closing(client):  # which also delivers errors, such as a failed login
            yield TopicReader(client, topic, config.send_timeout)
    except KafkaException as error:
        raise InfrastructureError(
            f"Kafka at {config.bootstrap_servers}: cannot read {topic}: {last_error.explain(error)}"
        ) from error
