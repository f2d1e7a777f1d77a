"""Events as RocketMQ messages, and back."""

from typing import Any

import attrs
import pytest

from pragmatic_ddd.application.events import Addressee
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_rocketmq.messages import OutgoingMessage, outgoing
from pragmatic_ddd_rocketmq_remoting.events import (
    QueueName,
    ReceivedMessage,
    event_type_of,
    inbound,
    received,
)
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError
from tests.support.shops.rocketmq import a_stored_event


def delivered(message: OutgoingMessage, **properties: str) -> ReceivedMessage:
    return ReceivedMessage(
        message_id="7F0000",
        queue=QueueName(message.topic, "", 2),
        body=message.body,
        properties={**message.properties, **properties},
        queue_offset=5,
    )


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"aggregate_version": None, "event_index": 0},
        {"aggregate_type": ""},
        {"headers": {"tenant": "Größe 订单 😀", "traceparent": "00-4bf9-00", "empty": ""}},
        {"headers": {"KEYS": 'quoted "name"', "__SHARDINGKEY": "a\x01b\nc"}},
        {"message_id": "eine Ümlaut-id mit Leerzeichen", "aggregate_id": "订单 1"},
        {"payload": '{"note": "ünï😀"}'.encode()},
    ],
)
def test_event_survives_a_round_trip(changes: dict[str, Any]) -> None:
    stored = a_stored_event(**changes)

    assert received(delivered(outgoing(stored, "shop-events"))).message == stored


def test_sharding_key_lookup_key_and_tag_come_from_the_event() -> None:
    message = outgoing(a_stored_event(message_id="event 1", aggregate_id="order 1"), "shop-events")

    assert message.sharding_key == "order 1"
    assert message.key == "event%201"
    assert message.tag == "shop.order.paid"


def test_only_a_redelivery_has_the_same_key() -> None:
    message = delivered(outgoing(a_stored_event(), "shop-events"))
    others = [
        attrs.evolve(message, queue_offset=6),
        attrs.evolve(message, queue=QueueName("shop-events", "", 3)),
    ]

    assert inbound(message, None).key == inbound(attrs.evolve(message), None).key
    assert inbound(message, None).key not in {inbound(other, None).key for other in others}


def test_tag_contains_no_separators() -> None:
    assert outgoing(a_stored_event(event_type="a b||c"), "t").tag == "a_b_c"


@pytest.mark.parametrize(
    "addressee",
    [
        Addressee(),
        Addressee(subscriber="mail"),
        Addressee(subscriber="mail", only_this=True),
        Addressee(subscriber="mail", consumer_group="shop"),
    ],
)
def test_addressee_survives_a_round_trip(addressee: Addressee) -> None:
    message = outgoing(a_stored_event(), "shop-events", addressee, delay_level=2)

    assert received(delivered(message)).addressee == addressee
    assert message.delay_level == 2


def test_oversized_headers_are_rejected() -> None:
    headers = {f"header-{number}": "x" * 4096 for number in range(8)}

    with pytest.raises(RejectedMessageError, match="properties"):
        outgoing(a_stored_event(headers=headers), "shop-events")


@pytest.mark.parametrize("field", ["message_id", "aggregate_type", "aggregate_id", "event_type"])
def test_lone_surrogate_is_rejected_in_any_field(field: str) -> None:
    with pytest.raises(RejectedMessageError, match="cannot be encoded as UTF-8"):
        outgoing(a_stored_event(**{field: "half \ud800"}), "shop-events")


def test_the_attributes_are_properties_under_the_prefix() -> None:
    stored = a_stored_event(
        message_id="event-1",
        payload=b'{"aggregate_id":"order-1","occurred_at":"2026-01-02T03:04:05+00:00"}',
        headers={"operation-code": "pay", "tenant": "42"},
    )

    assert outgoing(stored, "shop-events", source="/shop").properties == {
        "ce_specversion": "1.0",
        "ce_id": "event-1",
        "ce_source": "/shop",
        "ce_type": "shop.order.paid",
        "ce_subject": "order-1",
        "ce_time": "2026-01-02T03:04:05+00:00",
        "ce_datacontenttype": "application/json",
        "ce_aggregatetype": "shop.order",
        "ce_aggregateversion": "3",
        "ce_eventindex": "1",
        "ce_eventversion": "1",
        "ce_operationcode": "pay",
        "ce_headers": '{"tenant": "42"}',
    }


def test_the_type_is_known_without_reading_the_message() -> None:
    message = delivered(outgoing(a_stored_event(), "shop-events"), ce_eventversion="one")

    assert event_type_of(message) == "shop.order.paid"
    assert event_type_of(attrs.evolve(message, properties={})) == ""


@pytest.mark.parametrize("name", ["ce_eventversion", "ce_headers"])
def test_invalid_property_makes_the_message_unreadable(name: str) -> None:
    message = delivered(outgoing(a_stored_event(), "shop-events"), **{name: "["})

    with pytest.raises(EventDeserializationError) as caught:
        received(message)
    assert name.removeprefix("ce_") in str(caught.value)
    assert "message 7F0000 of shop-events, queue 2, offset 5" in str(caught.value)


def test_received_event_has_its_topic() -> None:
    assert received(delivered(outgoing(a_stored_event(), "shop-events"))).topic == "shop-events"
