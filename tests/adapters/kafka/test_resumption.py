"""A partition that had to wait for its position is read from there, however slow the broker is."""

import contextlib

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from pragmatic_ddd.ports.positions import Cursor, Position
from pragmatic_ddd_kafka.offsets import AssignedPartition
from pragmatic_ddd_kafka.resumption import PROPERTIES, Resumption
from tests.support import servers
from tests.support.shops.kafka import eventually, unique

pytestmark = pytest.mark.service("kafka")

_RECORDS = 5


class Cursors:
    """Opens each cursor at the beginning, once the position is known."""

    is_known = True

    def request(self, topic, partition):
        cursor = Cursor(topic, partition, lambda: None)
        if self.is_known:
            cursor.open(Position(0), epoch=1)
        cursor.checked.set()
        return cursor


def test_a_late_response_for_an_earlier_assignment_skips_no_record(topics, group):
    topic = unique("resumption")
    topics.create(topic, partitions=2)
    address = {"bootstrap.servers": servers.kafka_bootstrap()}
    producer = Producer(address)
    for _ in range(_RECORDS):
        producer.produce(topic, b"event", partition=1)
        producer.flush()  # so that each record needs its own fetch
    slow = {"fetch.wait.max.ms": 1000, "max.partition.fetch.bytes": 1}
    cursors = Cursors()
    resumption = Resumption(cursors=cursors, lanes=None, is_cooperative=True, timeout_seconds=1)
    offsets = []

    def has_reached_end():
        event = client.poll(0.1)
        if event is not None and event.error() is None:
            offsets.append(event.offset())
        return event is not None and event.error() is not None and event.partition() == partition

    properties = address | PROPERTIES | slow | {"group.id": group}
    with contextlib.closing(Consumer(properties)) as client:
        # From now on, the empty partition's fetches delay the other requests on the connection.
        partition = 0
        resumption.assign(client, [AssignedPartition((topic, partition))])
        eventually(has_reached_end)

        partition = 1
        cursors.is_known = False
        resumption.assign(client, [AssignedPartition((topic, partition))])
        client.poll(0.1)
        client.incremental_unassign([TopicPartition(topic, partition)])
        offsets.clear()
        cursors.is_known = True
        resumption.assign(client, [AssignedPartition((topic, partition))])
        eventually(has_reached_end)

    assert offsets == list(range(_RECORDS))
