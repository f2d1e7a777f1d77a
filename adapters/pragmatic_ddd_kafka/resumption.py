"""Starts each assigned partition at the position in an application's database.

A partition gets its offset only when it is assigned. After a seek, the client could resume a pause
at its earlier offset, and skip records. So a partition that has to start again stays paused until
its new cursor is open, and the member then rejoins its group.
"""

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, Final

import attrs
from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from pragmatic_ddd.ports.consumer import ILanes
from pragmatic_ddd.ports.positions import Cursor, ICursors
from pragmatic_ddd_kafka.client import Properties
from pragmatic_ddd_kafka.offsets import AssignedPartition

PROPERTIES: Final[Properties] = {
    "auto.offset.reset": "error",  # a reset would hide a gap
    "enable.partition.eof": True,
}

_END_OF_PARTITION: Final = KafkaError._PARTITION_EOF  # noqa: SLF001 - a public constant
_OUT_OF_RANGE: Final = KafkaError._AUTO_OFFSET_RESET  # noqa: SLF001 - a public constant
_WAIT_SECONDS: Final = 0.1
_COORDINATOR_SECONDS: Final = 1.0


@attrs.frozen(kw_only=True)
class Resumption:
    """The cursors of one group member. Only its reader thread may use it.

    Attributes:
        cursors: Provides them.
        lanes: The member's lanes.
        is_cooperative: Whether a rebalance adds partitions, instead of replacing all.
        timeout_seconds: How long an assignment may wait for its cursors.
    """

    cursors: ICursors
    lanes: ILanes[Any]
    is_cooperative: bool
    timeout_seconds: float

    def assign(self, client: Consumer, partitions: Sequence[AssignedPartition]) -> None:
        """Accept new partitions. Call it in the rebalance callback."""
        cursors = [self._request(partition) for partition in partitions]
        self._wait_until_checked(cursors)
        offsets = []
        for partition, cursor in zip(partitions, cursors, strict=True):
            partition.is_read = cursor.is_open
            # Even an unread partition needs a real offset. The client would look a logical one up,
            # and a late response would move the partition's next assignment there.
            offsets.append(TopicPartition(*partition.id, cursor.position.offset))
        if self.is_cooperative:
            client.incremental_assign(offsets)
        else:
            client.assign(offsets)

    def note_event(self, partition: AssignedPartition | None, event: Message) -> bool:
        """Process a polled error about a partition's offsets, and return whether it was one."""
        error = event.error()
        if error is None or error.code() not in (_END_OF_PARTITION, _OUT_OF_RANGE):
            return False
        if partition is not None and partition.cursor is not None and partition.is_read:
            if error.code() == _END_OF_PARTITION:
                partition.end_offset = event.offset() or 0
            else:
                partition.cursor.close()
        return True

    def check_topics(self, client: Consumer, partitions: Collection[AssignedPartition]) -> None:
        """Close the cursors of idle partitions whose new records may be those of another topic.

        The client continues in a recreated topic without an error, if that already has enough
        records. But the group's offsets were deleted with the old one.
        """
        idle = {
            partition.id: cursor
            for partition in partitions
            if (cursor := partition.cursor) and partition.committed == cursor.position.offset
        }
        if not idle:
            return
        wanted = [TopicPartition(*partition_id) for partition_id in idle]
        with suppress(KafkaException):  # records are also handled while the coordinator is down
            for found in client.committed(wanted, timeout=_COORDINATOR_SECONDS):
                if found.error is None and found.offset < 0:
                    idle[found.topic, found.partition].close()

    def update(self, partitions: Collection[AssignedPartition]) -> bool:
        """Follow the cursors after a poll, and return whether the member must rejoin its group."""
        must_rejoin = False
        for partition in partitions:
            cursor = partition.cursor
            if cursor is None or cursor.is_closed:
                self.lanes.revoke([partition.id])
                partition.is_read = False
                self._request(partition)
            elif not partition.is_read:
                must_rejoin = must_rejoin or cursor.is_open
            elif (
                not self.lanes.size(partition.id) and partition.end_offset > cursor.position.offset
            ):
                # Past the markers of transactions, whose expiry would otherwise look like a gap.
                cursor.advance(attrs.evolve(cursor.position, offset=partition.end_offset))
        return must_rejoin

    def _request(self, partition: AssignedPartition) -> Cursor:
        topic, number = partition.id
        partition.cursor = self.cursors.request(topic, str(number))
        return partition.cursor

    def _wait_until_checked(self, cursors: Sequence[Cursor]) -> None:
        deadline = time.monotonic() + self.timeout_seconds
        for cursor in cursors:
            while not cursor.checked.wait(_WAIT_SECONDS):
                if not self.lanes.is_open or time.monotonic() >= deadline:
                    return
