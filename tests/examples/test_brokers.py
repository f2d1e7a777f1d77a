"""Broker URLs in the examples."""

import pytest

from examples.order_service.brokers import over_broker
from examples.order_service.composition_root import TOPICS
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


@pytest.mark.parametrize(
    ("url", "found"),
    [
        ("shop:topsecret@host:9092", "got no scheme"),
        ("kafka", "got no scheme"),
        ("http://shop:topsecret@host", "got 'http://'"),
    ],
)
def test_invalid_url_is_rejected_without_showing_the_password(url: str, found: str) -> None:
    serializer = OrjsonEventSerializer(EventTypeRegistry())

    with pytest.raises(ConfigurationError, match=found) as caught:
        over_broker(url, None, serializer, TOPICS)

    assert "expected one of kafka://, amqp://" in str(caught.value)
    assert "topsecret" not in str(caught.value)
