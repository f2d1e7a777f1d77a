"""What no proxy takes is found before sending. The real one has the last word in test_limits."""

import datetime as dt
from typing import Any

import pytest

from pragmatic_ddd_rocketmq_grpc import checked_topic
from pragmatic_ddd_rocketmq_grpc.messages import MAX_BODY_BYTES
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError
from tests.support.shops.rocketmq_grpc import ROOM, a_message

_NOW = dt.datetime.now(dt.UTC)


@pytest.mark.parametrize(
    ("changes", "rule"),
    [
        ({"topic": "shop.events"}, "letters, digits"),
        ({"topic": "x" * 128}, "1 to 127"),
        ({"topic": "TBW102"}, "reserved by RocketMQ"),
        ({"topic": "%DLQ%shop"}, "reserved by RocketMQ"),
        ({"body": b""}, "empty"),
        ({"body": b"x" * (MAX_BODY_BYTES + 1)}, "at most 4194304"),
        ({"body": b"a\0b"}, "NUL"),
        ({"message_group": ""}, "blank"),
        ({"message_group": " "}, "blank"),
        ({"message_group": "x" * 64}, "64 bytes, at most 63"),
        ({"message_group": "ü" * 32}, "64 bytes, at most 63"),
        ({"message_group": "a\x02b"}, "control character"),
        ({"message_group": "\ud83d"}, "UTF-8"),
        ({"message_group": None}, "either"),
        ({"deliver_at": _NOW}, "either"),
        ({"key": ""}, "one word"),
        ({"key": "a b"}, "one word"),
        ({"key": "a\x02b"}, "control character"),
        ({"tag": ""}, "not be blank"),
        ({"tag": "a|b"}, r"or contain '\|'"),
        ({"tag": "a\x85b"}, "control character"),
        ({"properties": {"a": "x\ny"}}, "property 'a'.*control character"),
        ({"properties": {"a": "\ud83d"}}, "property 'a'.*UTF-8"),
        ({"properties": {f"p{n}": "v" for n in range(129)}}, "129, at most 128"),
        ({"properties": {"a": "x" * (ROOM + 1)}}, "16385 bytes in all, at most 16384"),
        ({"properties": {"a": "ü" * (ROOM // 2) + "xx"}}, "16385 bytes in all, at most 16384"),
    ],
)
def test_invalid_message_is_rejected_with_the_rule(changes: dict[str, Any], rule: str) -> None:
    with pytest.raises(RejectedMessageError, match=rule):
        a_message(**changes)


@pytest.mark.parametrize(
    "changes",
    [
        {"body": b"x" * MAX_BODY_BYTES},
        {"message_group": "x" * 63},
        {"properties": {f"p{n}": "v" for n in range(128)}},
        {"properties": {"a": "x" * ROOM}},
        {"properties": {"a": "ü" * (ROOM // 2)}},
        {"message_group": None, "deliver_at": _NOW},
    ],
)
def test_values_at_the_limits_are_accepted_unchanged(changes: dict[str, Any]) -> None:
    message = a_message(**changes)

    assert {name: getattr(message, name) for name in changes} == changes


def test_a_topic_may_have_the_names_that_rocketmq_allows() -> None:
    assert checked_topic("shop_events-1%x") == "shop_events-1%x"
