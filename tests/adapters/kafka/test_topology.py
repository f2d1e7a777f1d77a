"""Which names a topic of Kafka can have."""

import pytest

from pragmatic_ddd_kafka import checked_topic


@pytest.mark.parametrize("topic", ["a", "shop.order_events-1", "x" * 249, "__mine"])
def test_valid_topic_is_accepted(topic: str) -> None:
    assert checked_topic(topic) == topic


@pytest.mark.parametrize(
    "topic", ["", ".", "..", "x" * 250, "shop events", "shop/events", "Größe", "a\n"]
)
def test_invalid_topic_is_rejected(topic: str) -> None:
    with pytest.raises(ValueError, match="1 to 249 letters"):
        checked_topic(topic)


def test_internal_topic_is_rejected() -> None:
    with pytest.raises(ValueError, match="reserved by Kafka"):
        checked_topic("__consumer_offsets")
