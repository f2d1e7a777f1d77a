"""Any record that a topic accepted can be dead-lettered to a topic with the same size limit."""

import bisect
import random

import pytest
from confluent_kafka import Producer

from pragmatic_ddd.application.events.wire_format import MAX_RECEIVED_BYTES
from tests.support.shops.kafka import an_event_manager, eventually, unique
from tests.support.warning_codes import warning_codes

pytestmark = pytest.mark.service("kafka")

LIMIT = 20_000
HEADERS = [("ce_type", b"shop.order.paid"), ("", None), ("odd", b"\0\xff"), ("odd", b"")]
KEY = b"\0\xff"


def is_accepted(producer, topic, value):
    errors = []
    producer.produce(topic, value, KEY, headers=HEADERS, on_delivery=lambda e, _: errors.append(e))
    producer.flush(30)
    return errors[0] is None


def test_records_at_the_size_limit_are_dead_lettered_whole(stage):
    stage.topic, stage.group, probe = unique("events"), unique("shop"), unique("probe")
    letters = f"{stage.group}-dead-letter"
    stage.topics.create(stage.topic, letters, probe, partitions=1, max_message_bytes=str(LIMIT))
    plain = Producer({"bootstrap.servers": stage.topics.servers})
    zipping = Producer({"bootstrap.servers": stage.topics.servers, "compression.type": "lz4"})
    noise = random.Random(0).randbytes(LIMIT)
    too_large = bisect.bisect_left(
        range(LIMIT), 1, key=lambda size: not is_accepted(plain, probe, noise[:size])
    )
    values = [noise[: too_large - 1], bytes(too_large - 1), bytes(10 * LIMIT)]
    for producer, value in zip([plain, plain, zipping], values, strict=True):
        assert is_accepted(producer, stage.topic, value)

    stage.join()

    eventually(lambda: stage.committed() == 3, seconds=90)
    found = {letter.value(): letter for letter in stage.topics.read(letters)}
    assert list(found) == values
    for letter in found.values():
        assert (letter.key(), letter.headers()[: len(HEADERS)]) == (KEY, HEADERS)
    explained = ["dead_letter_error" in dict(letter.headers()) for letter in found.values()]
    assert explained == [False, True, True]


def test_an_oversized_record_that_cannot_be_copied_leaves_its_location(stage, caplog):
    stage.topic, stage.group = unique("events"), unique("shop")
    letters = f"{stage.group}-dead-letter"
    stage.topics.create(stage.topic, partitions=1, max_message_bytes="20000000")
    stage.topics.create(letters, partitions=1)
    producer = Producer({"bootstrap.servers": stage.topics.servers, "message.max.bytes": 20000000})
    assert is_accepted(producer, stage.topic, random.Random(0).randbytes(MAX_RECEIVED_BYTES + 1))

    stage.join()

    eventually(lambda: stage.committed() == 1, seconds=90)
    (letter,) = stage.topics.read(letters)
    added = dict(letter.headers())
    assert not letter.value()
    assert "ce_type" not in added
    assert (added["dead_letter_topic"], added["dead_letter_offset"]) == (stage.topic.encode(), b"0")
    assert "dead-letter-too-large" in warning_codes(caplog)


@pytest.mark.parametrize(
    ("size_bytes", "has_value"), [(100, True), (2 * LIMIT, False), (MAX_RECEIVED_BYTES + 1, False)]
)
def test_a_record_that_is_not_an_event_never_blocks_its_partition(stage, size_bytes, has_value):
    stage.topic, stage.group = unique("events"), unique("shop")
    letters = f"{stage.group}-dead-letter"
    stage.topics.create(stage.topic, partitions=1, max_message_bytes="20000000")
    stage.topics.create(letters, partitions=1, max_message_bytes=str(LIMIT))
    producer = Producer({"bootstrap.servers": stage.topics.servers, "message.max.bytes": 20000000})
    producer.produce(stage.topic, random.Random(0).randbytes(size_bytes))
    assert producer.flush(30) == 0

    stage.join()

    eventually(lambda: stage.committed() == 1, seconds=30)
    events = an_event_manager(stage.topic, consumer_group=stage.group)
    (letter,) = events.dead_letter_queue().read()
    assert bool(letter.payload) is has_value
    assert (letter.problem is None) is has_value  # a redrive must not send an empty value
    assert letter.headers["dead_letter_offset"] == "0"
