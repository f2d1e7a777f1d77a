"""Any entry that a stream accepted can be dead-lettered."""

import pytest

from tests.services.disposable import disposable
from tests.support.shops.redis import OrderPaid, a_client, a_stored_event, an_event_manager, entries
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")

LIMIT = 1024 * 1024
ENTRIES = {
    "no data": {},
    "empty": {b"data": b"", b"": b""},
    "binary": {b"data": bytes(range(256)), b"\0\xff": b"\0\xff", b"ce_id": b"\xff"},
    "largest value": {b"data": b"\xff" * LIMIT},
    "more fields than a script can pass": {b"%d" % number: b"" for number in range(5000)},
}


@pytest.mark.parametrize("name", ENTRIES)
def test_any_entry_is_dead_lettered(tmp_path, name):
    fields = {b"ce_type": OrderPaid.event_type.encode(), **ENTRIES[name]}
    with disposable("redis", tmp_path / "redis") as server, a_client(server.url) as client:
        client.config_set("proto-max-bulk-len", LIMIT)
        client.xadd("events", fields)
        events = an_event_manager("events", url=server.url, consumer_group="shop")
        events.register_subscriber("stock", OrderPaid, print)

        with events:
            eventually(lambda: client.xlen("shop-dead-letter"))
            eventually(lambda: client.xpending("events", "shop")["pending"] == 0)

        (letter,) = entries(client, "shop-dead-letter")
    assert fields.items() <= letter.items()
    assert letter[b"dead_letter_error"]


def test_events_with_a_null_id_are_dead_lettered_and_block_nothing(client, topic, group):
    handled = []
    events = an_event_manager(topic, consumer_group=group)
    events.register_subscriber("stock", OrderPaid, handled.append)

    with events:
        for message_id in ("None", "None", "payment-1"):
            events.publish_stored(a_stored_event(message_id=message_id))
        eventually(lambda: handled)

    letters = entries(client, f"{group}-dead-letter")
    assert [b"expected a unique id" in letter[b"dead_letter_error"] for letter in letters] == [
        True
    ] * 2
    assert len(handled) == 1


def test_a_large_body_is_copied_on_the_server(tmp_path):
    fields = {b"ce_type": OrderPaid.event_type.encode(), b"data": b"\xff" * (20 * LIMIT)}
    with disposable("redis", tmp_path / "redis") as server, a_client(server.url) as client:
        client.xadd("events", fields)
        client.config_resetstat()
        events = an_event_manager("events", url=server.url, consumer_group="shop")
        events.register_subscriber("stock", OrderPaid, print)

        with events:
            eventually(lambda: client.xlen("shop-dead-letter"))

        assert client.info("stats")["total_net_input_bytes"] < LIMIT
        assert client.xpending("events", "shop")["pending"] == 0
        (letter,) = entries(client, "shop-dead-letter")
    assert fields.items() <= letter.items()


@pytest.mark.parametrize("deletion", ["XDEL", "DEL"])
def test_a_large_entry_that_was_deleted_meanwhile_keeps_its_body(tmp_path, deletion):
    with disposable("redis", tmp_path / "redis") as server, a_client(server.url) as client:
        events = an_event_manager("events", url=server.url, consumer_group="shop", max_attempts=1)
        body = b'{"aggregate_id": "1"}' + b" " * (2 * LIMIT)

        def delete_and_fail(_):
            ((entry_id, _),) = client.xrange("events")
            client.execute_command(deletion, "events", *([entry_id] if deletion == "XDEL" else []))
            raise ValueError("failed")

        events.register_subscriber("stock", OrderPaid, delete_and_fail)
        with events:
            events.publish_stored(a_stored_event(payload=body))
            eventually(lambda: client.xlen("shop-dead-letter"))

        (letter,) = entries(client, "shop-dead-letter")
    assert letter[b"data"] == body
    assert b"ValueError: failed" in letter[b"dead_letter_error"]
