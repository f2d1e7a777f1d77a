"""Detects that a group's offsets have expired or were deleted, while old records remain.

Only a topic without any offset counts. A single partition also has none if it was added, or has
never had a record, and its records are then unread, whatever their timestamps.
"""

import datetime as dt
import shlex
from typing import Final

import attrs
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from pragmatic_ddd.application.consumer.lost_position import CoveredSince, LostPositionError
from pragmatic_ddd.errors import SourceUnavailableError

_TIMEOUT_SECONDS: Final = 5.0  # a shutdown waits for a request


@attrs.frozen(kw_only=True)
class OffsetCheck:
    """Checks a topic with the consumer's own client, which it never polls."""

    group: str
    bootstrap_servers: str
    covered_since: CoveredSince

    def verify(self, client: Consumer, topic: str) -> None:
        """Return if the group may read the topic.

        Raises:
            LostPositionError: The group would handle old events again.
            SourceUnavailableError: The cluster or the database has failed.
        """
        try:
            partitions = _partitions(client, topic)
            if not partitions or _has_offset(client, partitions):
                return
            # First, because the search for a topic without deliveries reads all old ones.
            if not (starts := _first_offsets(client, partitions)):
                return
            if (since := self.covered_since(topic)) is None:
                return
            since = since.astimezone(dt.UTC).replace(microsecond=0)
            if has_older_record(client, topic, starts, since):
                raise self._error(topic, since)
        except KafkaException as error:
            reason = f"cannot read the group's offsets in {topic}: {error.args[0].str()}"
            raise SourceUnavailableError(reason) from error

    def _error(self, topic: str, since: dt.datetime) -> LostPositionError:
        servers = shlex.quote(self.bootstrap_servers.replace(" ", ""))
        reset = (
            f"kafka-consumer-groups.sh --bootstrap-server {servers} "
            f"--group {shlex.quote(self.group)} --topic {topic} --reset-offsets"
        )
        return LostPositionError(
            group=self.group,
            topic=topic,
            since=since,
            resume=f"{reset} --to-datetime {since:%Y-%m-%dT%H:%M:%S}.000Z --execute",
            read_again=f"{reset} --to-earliest --execute",
        )


def _partitions(client: Consumer, topic: str) -> list[TopicPartition]:
    found = client.list_topics(topic, timeout=_TIMEOUT_SECONDS).topics[topic]
    if found.error is not None and found.error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
        raise KafkaException(found.error)
    return [TopicPartition(topic, number) for number in found.partitions]


def _has_offset(client: Consumer, partitions: list[TopicPartition]) -> bool:
    committed = client.committed(partitions, timeout=_TIMEOUT_SECONDS)
    if any(result.offset >= 0 for result in committed):
        return True
    if errors := [result.error for result in committed if result.error is not None]:
        raise KafkaException(errors[0])
    return False


def _first_offsets(client: Consumer, partitions: list[TopicPartition]) -> dict[int, int]:
    """Return the first offset of each partition that has records."""
    ranges = {
        partition.partition: range(*client.get_watermark_offsets(partition, _TIMEOUT_SECONDS))
        for partition in partitions
    }
    return {number: offsets.start for number, offsets in ranges.items() if offsets}


def has_older_record(
    client: Consumer, topic: str, starts: dict[int, int], since: dt.datetime
) -> bool:
    """Return whether a partition, given with its first offset, has a record before that time."""
    wanted = [TopicPartition(topic, number, int(since.timestamp() * 1000)) for number in starts]
    found = client.offsets_for_times(wanted, timeout=_TIMEOUT_SECONDS)
    if errors := [result.error for result in found if result.error is not None]:
        raise KafkaException(errors[0])
    # The offset is negative if all records are older.
    return any(result.offset < 0 or result.offset > starts[result.partition] for result in found)
