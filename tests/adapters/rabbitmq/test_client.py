"""One connection and its channels."""

import datetime as dt
import time
from collections.abc import Iterator

import pytest

from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.topology import exists
from tests.support.shops.rabbitmq import a_config, unique

pytestmark = pytest.mark.service("rabbitmq")

_BLOCKED = b"\x01\x00\x00" + b"\x00\x00\x00\x08" + b"\x00\x0a\x00\x3c\x03low" + b"\xce"


@pytest.fixture
def link() -> Iterator[BrokerLink]:
    config = a_config(heartbeat=dt.timedelta(minutes=1))
    made = Connector.of(config).connect("test", time.monotonic() + 5)
    yield made
    made.close(time.monotonic() + 5)


def test_a_rejected_request_does_not_use_up_a_channel(link: BrokerLink) -> None:
    with link.synchronous(time.monotonic() + 30) as channel:
        before = set(link.connection.channels)
        assert [exists(channel, "queue", unique("missing")) for _ in range(3)] == [False] * 3

    assert set(link.connection.channels) == before


def test_frames_buffered_with_a_response_are_processed_by_the_next_poll(link: BrokerLink) -> None:
    link.transport._incoming += _BLOCKED

    link.poll()

    assert link.blocked_reason is not None
    assert link.failure is None
