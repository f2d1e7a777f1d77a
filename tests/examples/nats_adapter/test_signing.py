"""The manual's signature covers the bytes on the broker, and is where the manual says it is."""

import hmac
import json
from pathlib import Path
from urllib.parse import unquote

import attrs
import pytest

from examples.nats_adapter import NatsEventManager
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.application.topic_setup import TopicOptions
from tests.support.brokers.topics import only
from tests.support.page import python_blocks
from tests.support.raw_bytes import EVERY_BYTE, RawSerializer, Scanned
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("nats")

_PAGE = Path(__file__).parents[3] / "docs/how-to/customize-publishing.md"


@pytest.mark.parametrize("body", [b"text", EVERY_BYTE, b""], ids=["text", "binary", "empty"])
def test_a_receiver_can_verify_the_signature(server, body):
    page = {}
    for block in python_blocks(_PAGE):
        if "def signed" in block.source or "def has_valid_signature" in block.source:
            exec(block.source, page)
    received = []
    verdicts = []

    class Recording(NatsEventManager):
        async def acknowledge(self, message):
            received.append(message)
            await super().acknowledge(message)

    serializer = RawSerializer()
    encoding = EventEncoding(serializer=serializer)
    manager = Recording(serializer, server.url)
    manager.topics = only("scans")
    manager.config = attrs.evolve(manager.config, consumer_group="desk", partitions=1)
    manager.create_topics(["scans"], TopicOptions())
    manager.register_subscriber(
        "desk", Scanned, lambda event: verdicts.append(page["has_valid_signature"](event))
    )
    signed = encoding.encode(Scanned(aggregate_id="a", data=body), aggregate_type="scan")
    unsigned = encoding.encode(Scanned(aggregate_id="a", data=body), aggregate_type="scan")

    with manager:
        manager.publish_stored(page["signed"](signed))
        manager.publish_stored(unsigned)
        eventually(lambda: len(received) >= 2)

    headers = json.loads(unquote(received[0].headers["ce-headers"]))
    assert received[0].body == body
    assert headers["signature"] == hmac.new(page["KEY"], body, "sha256").hexdigest()
    assert verdicts == [True, False]
