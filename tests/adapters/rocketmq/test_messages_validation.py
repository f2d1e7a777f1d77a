"""What no broker would ever take is found before sending."""

from typing import Any

import pytest

from pragmatic_ddd_rocketmq.messages import (
    MAX_BODY_BYTES,
    MAX_PROPERTIES_BYTES,
    OutgoingMessage,
)
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError
from tests.support.shops.rocketmq import a_message


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"topic": ""}, "topic ''"),
        ({"topic": "shop.events"}, "letters, digits"),
        ({"topic": "shop events"}, "letters, digits"),
        ({"topic": "bestellungen-ü"}, "letters, digits"),
        ({"topic": "shop-events\n"}, "letters, digits"),
        ({"topic": "x" * 128}, "1 to 127"),
        ({"topic": "TBW102"}, "reserved by RocketMQ"),
        ({"topic": "RMQ_SYS_TRACE_TOPIC"}, "reserved by RocketMQ"),
        ({"topic": "%DLQ%shop"}, "reserved by RocketMQ"),
        ({"body": b""}, "empty"),
        ({"body": b"x" * (MAX_BODY_BYTES + 1)}, "at most"),
        ({"body": b"a\0b"}, "NUL"),
        ({"sharding_key": ""}, "sharding_key: must not be empty"),
        ({"sharding_key": "a\x02b"}, "control character"),
        ({"key": ""}, "without whitespace"),
        ({"key": "two words"}, "without whitespace"),
        ({"tag": "a||b"}, "separates tags"),
        ({"tag": "a b"}, "without whitespace"),
        ({"properties": {"": "x"}}, "reserved by RocketMQ"),
        ({"properties": {"KEYS": "x"}}, "reserved by RocketMQ"),
        ({"properties": {"__SHARDINGKEY": "x"}}, "reserved by RocketMQ"),
        ({"properties": {"a\x01b": "x"}}, "control character"),
        ({"properties": {"a": "x\x02y"}}, "control character"),
        ({"properties": {"a": "\ud800"}}, "UTF-8"),
        ({"properties": {"a": "x" * MAX_PROPERTIES_BYTES}}, "properties:"),
        ({"properties": {f"p{n}": "ü" * 500 for n in range(40)}}, "properties:"),
        ({"delay_level": 19}, "0 to 18"),
    ],
)
def test_invalid_message_is_rejected(changes: dict[str, Any], reason: str) -> None:
    with pytest.raises(RejectedMessageError, match=reason):
        a_message(**changes)


@pytest.mark.parametrize(
    "changes",
    [
        {"topic": "%Shop_events-1"},
        {"topic": "x" * 127},
        {"body": b"x" * MAX_BODY_BYTES},
        {"sharding_key": "ein Kunde, 订单 😀"},
        {"properties": {"tenant": "Größe 订单 😀", "empty": ""}},
        {"properties": {"a": "x" * 31_000}},
        {"delay_level": 18},
    ],
)
def test_message_at_the_limits_is_accepted(changes: dict[str, Any]) -> None:
    assert isinstance(a_message(**changes), OutgoingMessage)


def test_the_sharding_key_travels_as_a_property_and_empty_ones_do_not() -> None:
    message = a_message(sharding_key="Ärger", properties={"tenant": "acme", "empty": ""})

    assert message.encoded_properties == [
        (b"tenant", b"acme"),
        (b"__SHARDINGKEY", "Ärger".encode()),
    ]
