"""Any message that the broker delivers can be dead-lettered."""

import struct

import pytest

from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import an_event_manager
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")

PAID = {"cloudEvents_type": "shop.order.paid"}
MESSAGES = {
    "empty": (b"", {}),
    "binary": (bytes(range(256)), {"": None, "nul\0": b"\0\xff", "table": {"a": [1.5]}}),
    "routing headers": (b"?", {"CC": ["elsewhere"]}),
    "broker headers": (b"?", {"x-death": [{"count": 1, "queue": "q", "reason": "expired"}]}),
    "long id": (b"?", {"cloudEvents_id": "ü" * 300}),
    "surrogates": (b"?", {"\ud800": "\ud800"}),
    "one header fills the frame": (b"?", {"trace": "x" * 130_950}),
    "many headers fill the frame": (b"?", {f"{n:05}": False for n in range(16_000)}),
    "largest body": (b"\xff" * 16 * 1024 * 1024, {}),
}


def dead_letters(space, publish, count=1):
    queue = f"{space.group}-dead-letter"
    events = an_event_manager(space.exchange, url=space.client.url, consumer_group=space.group)
    events.register_subscriber("stock", OrderPaid, print)
    with events:
        publish()
        eventually(lambda: space.client.ready(queue) >= count)
    return space.client.messages(queue)


def assert_dead_lettered(space, body, headers):
    letter, *_ = dead_letters(
        space, lambda: space.client.publish(space.group, "key", body, PAID | headers)
    )

    assert letter.body == body
    assert letter.headers["cloudEvents_type"] == "shop.order.paid"
    assert letter.headers["dead_letter_error"]
    return letter


@pytest.mark.parametrize("name", MESSAGES)
def test_any_message_is_dead_lettered(space, name):
    letter = assert_dead_lettered(space, *MESSAGES[name])

    assert ("dead_letter_dropped_headers" in letter.headers) == ("frame" in name)


def test_deeply_nested_headers_are_dead_lettered(space):
    table = struct.pack(">I", 0)
    for _ in range(3000):
        table = struct.pack(">I", len(table) + 3) + b"\x01aF" + table

    letter, *_ = dead_letters(
        space, lambda: space.client.publish_raw(space.group, "", b"?", b"\x20\0" + table)
    )

    assert letter.body == b"?"


def test_messages_with_the_same_message_id_are_all_dead_lettered(space):
    dead_letters(space, lambda: None, count=0)
    bodies = {b"%d" % number for number in range(8)}
    for body in bodies:
        headers = PAID | {"cloudEvents_subject": body}
        space.client.publish(space.group, "", body, headers, message_id="constant")

    letters = dead_letters(space, lambda: None, count=len(bodies))

    assert {letter.body for letter in letters} == bodies


def test_a_routing_key_that_is_not_utf8_is_dead_lettered(space):
    key = "ü".encode() + b"\xff\0"

    letter, *_ = dead_letters(space, lambda: space.client.publish(space.group, key, b"?", PAID))

    assert letter.routing_key == "ü?\0"
