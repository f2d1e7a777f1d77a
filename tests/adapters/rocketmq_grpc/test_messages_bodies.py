"""Compressed bodies are read, and any message can be dead-lettered."""

import gzip
import json
import queue
import zlib

import pytest

from tests.adapters.rocketmq.unreadable_messages import (
    DEADLINE,
    MAX_BODY_BYTES,
    assert_all_are_dead_letters,
    dead_letters,
    send_raw,
    send_unreadable_messages,
)
from tests.support.shops.rocketmq_grpc import OrderPaid, OrderPlaced, a_group, an_event_manager

pytestmark = pytest.mark.service("rocketmq-grpc")


@pytest.fixture
def group():
    return a_group()


@pytest.fixture
def next_event(topic, group):
    handled = queue.SimpleQueue()
    manager = an_event_manager(topic, consumer_group=group)
    manager.register_subscriber("paid", OrderPaid, handled.put)
    manager.register_subscriber("placed", OrderPlaced, handled.put)
    with manager:
        yield lambda: handled.get(timeout=DEADLINE.total_seconds())


@pytest.mark.parametrize("compress", [zlib.compress, gzip.compress], ids=["zlib", "gzip"])
def test_a_compressed_body_is_decompressed(topic, next_event, compress):
    body = json.dumps({"aggregate_id": "order-1", "note": "x" * 50_000}).encode()

    send_raw(topic, OrderPlaced.event_type, "large", compress(body), compressed=True)

    assert next_event().note == "x" * 50_000


@pytest.mark.usefixtures("next_event")
def test_a_body_that_cannot_be_decompressed_is_dead_lettered_unchanged(topic, group):
    bodies = {
        "exceeds": zlib.compress(bytes(MAX_BODY_BYTES + 1)),
        "truncated": zlib.compress(b'{"aggregate_id":"order-1"}')[:-2],
        "corrupt": b"not compressed",
    }
    for reason, body in bodies.items():
        send_raw(topic, OrderPaid.event_type, reason, body, compressed=True)

    letters = dead_letters(group, len(bodies))

    for reason, body in bodies.items():
        assert letters[reason].body == body
        assert reason in letters[reason].properties["dead_letter_error"]


def test_any_message_can_be_dead_lettered(topic, group, next_event):
    send_unreadable_messages(topic, OrderPaid.event_type)

    assert next_event().total == 7
    assert_all_are_dead_letters(group, max_body_bytes=MAX_BODY_BYTES)
