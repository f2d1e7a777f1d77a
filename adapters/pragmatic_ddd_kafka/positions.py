"""Compares a group's offsets with the records that Kafka still has, without joining the group."""

import datetime as dt

import attrs

from pragmatic_ddd.application.consumer.lost_position import CoveredSince, LostPositionError
from pragmatic_ddd.application.events.positions import GroupPositions, QueuePosition, Unread
from pragmatic_ddd_kafka.client import OAuthCallback
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.lost_offsets import OffsetCheck, has_older_record
from pragmatic_ddd_kafka.topic_reader import open_reader


@attrs.frozen
class KafkaPositions(GroupPositions):
    """The offsets of the configured group."""

    config: KafkaConfig
    oauth_callback: OAuthCallback | None

    def unread(self, topic: str) -> Unread:
        if (group := self.config.consumer_group) is None:
            return Unread()
        with open_reader(self.config, group, topic, self.oauth_callback) as reader:
            # Read before the offsets, which a running group advances ahead of the deletions.
            stored = {number: reader.offsets_of(number) for number in reader.partitions()}
            committed = reader.committed(stored) if stored else {}
        partitions = [
            QueuePosition(None if offset < 0 else offset, stored[number])
            for number, offset in committed.items()
        ]
        skips_records = self.config.auto_offset_reset != "earliest" and any(
            partition.offset is None and partition.stored for partition in partitions
        )
        found = Unread.of(partitions)
        return Unread(
            is_kept=found.is_kept and not skips_records,
            expired=found.expired,
            # A group that has read everything stays in front of the last transaction's marker.
            may_be_markers=all(partition.expired <= 1 for partition in partitions),
        )

    def has_older_backlog(self, topic: str, age: dt.timedelta) -> bool:
        """Only a group without offsets can have one, because ``unread`` is exact for the others."""
        group = self.config.consumer_group
        if group is None or self.config.auto_offset_reset != "earliest":
            return False
        since = dt.datetime.now(dt.UTC) - age
        with open_reader(self.config, group, topic, self.oauth_callback) as reader:
            stored = {number: reader.offsets_of(number) for number in reader.partitions()}
            if not stored or any(offset >= 0 for offset in reader.committed(stored).values()):
                return False
            older = {
                number
                for number, offsets in stored.items()
                if offsets
                and has_older_record(reader.client, topic, {number: offsets.start}, since)
            }
        truncated = {number for number, offsets in stored.items() if offsets.start > 0}
        return bool(older) and truncated <= older

    def lost(self, topic: str, covered_since: CoveredSince) -> list[LostPositionError]:
        """Return the errors with which durable subscribers would wait."""
        group = self.config.consumer_group
        if group is None or self.config.auto_offset_reset != "earliest":
            return []
        check = OffsetCheck(
            group=group,
            bootstrap_servers=self.config.bootstrap_servers,
            covered_since=covered_since,
        )
        with open_reader(self.config, group, topic, self.oauth_callback) as reader:
            try:
                if reader.partitions():  # also polls, which an OAuth login needs
                    check.verify(reader.client, topic)
            except LostPositionError as error:
                return [error]
        return []
