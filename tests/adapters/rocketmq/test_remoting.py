"""The remoting client's parsers, on input that the test broker cannot be made to send."""

import contextlib
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pragmatic_ddd_rocketmq_remoting.messages import MAX_BODY_BYTES, decode_messages
from pragmatic_ddd_rocketmq_remoting.protocol import decode_response
from pragmatic_ddd_rocketmq_remoting.routes import parse_route


def a_record(body=b"{}", *, flags=0, version=1):
    sender, broker = (bytes(20 if flags & bit else 8) for bit in (0x10, 0x20))
    magic = {1: -626843481, 2: -626843477}[version]
    properties = b"a\x01b\x02c\x01d\x02"
    record = b"".join(
        [
            struct.pack(">iIIIQQIQ", magic, 0, 3, 0, 17, 0, flags, 0) + sender,
            struct.pack(">Q", 1234) + broker + bytes(12),
            len(body).to_bytes(4) + body,
            (5).to_bytes(version) + b"topic",
            len(properties).to_bytes(2) + properties,
        ]
    )
    return (len(record) + 4).to_bytes(4) + record


@pytest.mark.parametrize("layout", [{}, {"flags": 0x10}, {"flags": 0x30}, {"version": 2}])
def test_messages_with_ipv6_addresses_or_long_topics_are_decoded(layout):
    first, second = decode_messages(a_record(**layout) * 2)

    assert first == second
    assert (first.offset, first.stored_at_ms, first.body) == (17, 1234, b"{}")
    assert first.properties == {"a": "b", "c": "d"}


@pytest.mark.parametrize(
    ("body", "error"),
    [(b"\x04\x22\x4d\x18 LZ4", "LZ4"), (zlib.compress(bytes(MAX_BODY_BYTES + 1)), "exceeds")],
    ids=["lz4", "too-large"],
)
def test_a_body_that_cannot_be_decompressed_is_kept_with_the_reason(body, error):
    (message,) = decode_messages(a_record(body, flags=1))

    assert message.body == body
    assert error in message.body_error


def test_a_truncated_message_is_an_error():
    record = a_record()
    for size in range(1, len(record)):
        for cut in (record[:size], (size + 3).to_bytes(4) + record[4 : size + 3]):
            if len(cut) < len(record):
                with pytest.raises(ValueError, match="truncated"):
                    list(decode_messages(cut))


@given(st.binary() | st.sampled_from([b"[]", b"{}", b'{"code":[]}', b'{"queueDatas":[1]}']))
def test_invalid_responses_raise_only_value_errors(content):
    with contextlib.suppress(ValueError):
        assert isinstance(decode_response(len(content).to_bytes(4) + content).code, int)
    with pytest.raises(ValueError, match=r"invalid route|not a name server"):
        parse_route(content)


def test_a_broker_with_only_a_replica_is_down():
    route = parse_route(
        b'{"brokerDatas":[{"brokerName":"a","brokerAddrs":{1:"replica:10911"}}],'
        b'"queueDatas":[{"brokerName":"a","perm":6,"readQueueNums":4,"writeQueueNums":4}]}'
    )

    assert (route.masters, route.down) == ([], ["a"])
