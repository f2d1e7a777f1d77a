"""Any entry that a stream accepted can be dead-lettered."""

import pytest

from tests.services.disposable import disposable
from tests.support.shops.redis import OrderPaid, a_client, an_event_manager, entries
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
