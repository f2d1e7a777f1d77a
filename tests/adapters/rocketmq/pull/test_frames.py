"""An invalid frame never crashes the consumer or advances an offset."""

import json
import socket
import struct
import threading
from contextlib import closing, suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pragmatic_ddd.application.consumer.lanes import Lanes
from pragmatic_ddd_rocketmq.pull.queue_reader import QueueReader
from pragmatic_ddd_rocketmq.pull.session import parse_reset
from pragmatic_ddd_rocketmq_remoting.connection import Connection
from pragmatic_ddd_rocketmq_remoting.events import QueueName
from pragmatic_ddd_rocketmq_remoting.protocol import (
    MAX_FRAME_BYTES,
    Response,
    decode_response,
    encode_request,
)
from tests.adapters.rocketmq.pull.group import Handler, eventually
from tests.adapters.rocketmq.stand_in import _framed, _frames, _serve
from tests.adapters.rocketmq.test_remoting import a_record
from tests.services.rocketmq import broker_port

seeded = settings(derandomize=True, max_examples=200)

_QUEUE = QueueName("orders", "a", 3)
_RECORD_OFFSET = 17
_BINARY_HEADER = struct.pack(">hbhiiI2sIH1sI1s", 19, 0, 401, 7, 1, 2, b"no", 8, 1, b"k", 1, b"v")
_BINARY_FRAME = b"\1" + len(_BINARY_HEADER).to_bytes(3) + _BINARY_HEADER + b"body"
_JAVA_RESET = b'{"offsetTable":{{"brokerName":"a","queueId":3,"topic":"orders"}:12}}'
_CPP_RESET = b'{"offsetTable":[{"brokerName":"a","offset":12,"queueId":3,"topic":"orders"}]}'


@st.composite
def damaged(draw, *originals):
    original = draw(st.sampled_from(originals))
    start = draw(st.integers(0, len(original)))
    end = draw(st.integers(start, len(original)))
    return original[:start] + draw(st.binary(max_size=8)) + original[end:]


def parse_stream(stream, chunk_bytes):
    server, client = socket.socketpair()
    frames = []
    with server, closing(Connection(client)) as connection:
        for start in range(0, len(stream), chunk_bytes):
            server.sendall(stream[start : start + chunk_bytes])
            frames += connection.receive_available()
    return frames


def a_reader(offset):
    reader = QueueReader(group="billing", queue=_QUEUE, lanes=Lanes(), wake=lambda: None)
    reader._start_at(offset)
    return reader


@seeded
@given(st.lists(st.binary(), max_size=4), st.integers(1, 300), st.integers(0, 50))
def test_only_complete_frames_are_returned_however_they_arrive(bodies, chunk_bytes, extra_bytes):
    stream = b"".join(encode_request(40, {}, body, None) for body in bodies)
    incomplete = encode_request(40, {}, b"", None)[:extra_bytes]

    assert [frame.body for frame in parse_stream(stream + incomplete, chunk_bytes)] == bodies


@seeded
@given(damaged(encode_request(0, {"k": "v"}, b"body", None)[4:], _BINARY_FRAME) | st.binary())
def test_a_damaged_frame_raises_only_value_errors(content):
    for stream in (_framed(content), content):
        with suppress(ValueError):
            assert all(isinstance(frame.code, int) for frame in parse_stream(stream, 64))


def test_a_binary_header_is_decoded():
    assert decode_response(_BINARY_FRAME) == Response(19, "no", b"body", {"k": "v"}, 7)


@pytest.mark.parametrize("body", [_JAVA_RESET, _CPP_RESET])
def test_a_truncated_reset_never_yields_another_offset(body):
    assert parse_reset(body) == {_QUEUE: 12}
    for size in range(len(body)):
        with suppress(ValueError):
            assert parse_reset(body[:size]) in ({}, {_QUEUE: 12})


@seeded
@given(
    code=st.sampled_from([0, 1, 19, 20, 21, 9999]),
    remark=st.sampled_from(["", "FOUND", "UNKNOWN"]),
    body=st.just(a_record()) | damaged(a_record(), a_record() * 2),
    next_offset=st.sampled_from(["17", "18", "500", "-1", "", "1e3"]),
)
def test_no_pull_response_advances_the_offset_over_an_unhandled_message(
    code, remark, body, next_offset
):
    reader = a_reader(_RECORD_OFFSET)

    reader.receive(Response(code, remark, body, {"nextBeginOffset": next_offset}))

    assert reader.position.committable_offset == _RECORD_OFFSET
    assert reader.position.pulled.messages == reader.lanes.size(_QUEUE)
    assert reader.lanes.size(_QUEUE) or reader.position.pulled.offset == _RECORD_OFFSET


def test_expired_messages_are_reported_and_passed_only_after_the_prefetched_ones(caplog):
    reader = a_reader(_RECORD_OFFSET)
    reader.receive(Response(0, "FOUND", a_record(), {"nextBeginOffset": "18"}))

    reader.receive(Response(21, "OFFSET_TOO_SMALL", b"", {"nextBeginOffset": "30"}))

    (error,) = [record for record in caplog.records if record.levelname == "ERROR"]
    assert f"12 message(s) of {_QUEUE} expired unread (offsets 18 to 29)" in error.getMessage()
    assert reader.position.committable_offset == _RECORD_OFFSET
    (message,) = reader.lanes.take()
    message.raw.acknowledge()
    assert reader.position.committable_offset == 30


def rewritten(frame, *, body=None, **changes):
    end = 4 + int.from_bytes(frame[:4])
    header = json.dumps(json.loads(frame[4:end]) | changes).encode()
    return _framed(_framed(header) + (frame[end:] if body is None else body))


@pytest.mark.service("rocketmq-broker")
def test_every_event_is_handled_once_after_invalid_responses_to_its_pull(group, caplog):
    faults = [
        lambda frame: _framed(frame[:-10]),
        lambda frame: _framed(frame[:20]),
        lambda frame: _framed(b""),
        lambda frame: (MAX_FRAME_BYTES + 1).to_bytes(4) + frame,
        lambda frame: _framed(b"\7" + frame[1:]),
        lambda frame: rewritten(frame, code=9999),
        lambda frame: rewritten(frame, code=19),
        lambda frame: rewritten(frame, code=None),
        lambda frame: rewritten(frame, body=b""),
        lambda frame: rewritten(frame, extFields={}),
        lambda frame: rewritten(frame, code=9999, flag=0) + _framed(frame),  # an unknown request
    ]

    def forward(source, target):
        with suppress(OSError, EOFError):
            for frame in _frames(source):
                has_messages = b'"remark":"FOUND"' in frame
                encode = faults.pop(0) if has_messages and faults else _framed
                target.sendall(encode(frame))
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def connect(consumer):
        with socket.create_connection(("127.0.0.1", broker_port().number)) as broker:
            threading.Thread(target=forward, args=(broker, consumer), daemon=True).start()
            forward(consumer, broker)

    proxy = group.enter_context(socket.create_server(("127.0.0.1", 0)))
    _serve(proxy, connect)
    group.publish([0, 1, 2])
    handler = Handler()

    member = group.join(handler, through=f"127.0.0.1:{proxy.getsockname()[1]}")

    assert eventually(lambda: group.offsets() == [3])
    assert handler.handled == [0, 1, 2]
    assert faults == []
    assert member.check_health().is_ready
    assert "a message is truncated" in caplog.text
    assert "unexpected error" not in caplog.text
