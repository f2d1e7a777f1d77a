"""Properties of the message parser and the decompressors, on valid and damaged input."""

import contextlib
import functools
import gzip
import random
import struct
import sys
import tracemalloc
import zlib
from compression import zstd

import lz4.frame
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pragmatic_ddd_rocketmq_remoting.compression import decompress
from pragmatic_ddd_rocketmq_remoting.messages import (
    MAX_BODY_BYTES,
    StoredMessage,
    decode_messages,
    encode_properties,
)

# Java's frames do not state their size. Those of other producers may.
COMPRESSORS = {
    "zlib": functools.partial(zlib.compress, level=1),
    "gzip": functools.partial(gzip.compress, compresslevel=1, mtime=0),
    "lz4": functools.partial(lz4.frame.compress, store_size=False),
    "lz4-with-size": lz4.frame.compress,
    "zstandard": functools.partial(
        zstd.compress, options={zstd.CompressionParameter.content_size_flag: False}
    ),
    "zstandard-with-size": zstd.compress,
}
COMPRESSED = 0x01

seeded = settings(derandomize=True, max_examples=60)
every_format = pytest.mark.parametrize("compress", COMPRESSORS.values(), ids=COMPRESSORS)

compressors = st.sampled_from(list(COMPRESSORS)).map(COMPRESSORS.get)
contents = st.builds(bytes.__mul__, st.binary(max_size=200), st.integers(1, 50))
words = st.text("aZ_ é订\0", min_size=1, max_size=8)
mutations = st.lists(st.tuples(st.integers(0, 1000), st.integers(1, 255)), min_size=1, max_size=4)


def a_record(body, *, flags=0, version=1, offset=0, stored_at_ms=0, properties=()):
    magic = {1: -626843481, 2: -626843477}[version]
    encoded = encode_properties(dict(properties)).encode()
    fields = b"".join(
        [
            struct.pack(">iIIIQQIQ", magic, 0, 0, 0, offset, 0, flags, 0),
            bytes(20 if flags & 0x10 else 8),
            stored_at_ms.to_bytes(8),
            bytes(20 if flags & 0x20 else 8),
            bytes(12),
            len(body).to_bytes(4) + body,
            (5).to_bytes(version) + b"topic",
            len(encoded).to_bytes(2) + encoded,
        ]
    )
    return (len(fields) + 4).to_bytes(4) + fields


@st.composite
def samples(draw):
    """Return a record and the message that it holds."""
    content = draw(contents)
    compress = draw(compressors | st.none())
    fields = {
        "offset": draw(st.integers(0, 2**63 - 1)),
        "stored_at_ms": draw(st.integers(0, 2**63 - 1)),
        "properties": draw(st.dictionaries(words, words, max_size=2)),
    }
    record = a_record(
        compress(content) if compress else content,
        flags=draw(st.sampled_from([0, 0x10, 0x20, 0x30])) | (COMPRESSED if compress else 0),
        version=draw(st.sampled_from([1, 2])),
        **fields,
    )
    return record, StoredMessage(body=content, body_error="", **fields)


def mutated(original, changes):
    result = bytearray(original)
    for position, bits in changes:
        result[position % len(result)] ^= bits
    return bytes(result)


def body_error_of(body):
    (message,) = decode_messages(a_record(body, flags=COMPRESSED))
    assert not message.body_error or message.body == body
    return message.body_error


@contextlib.contextmanager
def bounded_memory():
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * MAX_BODY_BYTES


@seeded
@given(st.lists(samples(), max_size=3))
def test_messages_survive_a_round_trip(batch):
    records = b"".join(record for record, _ in batch)

    assert list(decode_messages(records)) == [message for _, message in batch]


@seeded
@given(samples(), st.data())
def test_a_truncated_record_fails_after_the_messages_before_it(sample, data):
    record, message = sample
    messages = decode_messages(record + record[: data.draw(st.integers(1, len(record) - 1))])

    assert next(messages) == message
    with pytest.raises(ValueError, match="truncated"):
        next(messages)


def test_a_wrong_length_does_not_hide_the_next_message():
    records = a_record(b"first") + a_record(b"second")

    with pytest.raises(ValueError, match="declares"):
        next(decode_messages(len(records).to_bytes(4) + records[4:]))


@seeded
@given(samples(), mutations, st.binary(min_size=44))
def test_mutated_and_random_records_raise_only_value_errors(sample, changes, noise):
    record, _ = sample
    framed = [(len(rest) + 4).to_bytes(4) + rest for rest in (noise, record[4:8] + noise)]
    for records in (mutated(record * 2, changes), noise, *framed):
        with bounded_memory(), contextlib.suppress(ValueError):
            list(decode_messages(records))


@seeded
@given(contents, mutations, st.binary())
def test_mutated_and_random_bodies_cause_only_body_errors(content, changes, noise):
    for compress in COMPRESSORS.values():
        body = compress(content)
        with bounded_memory():
            body_error_of(mutated(body, changes))
            body_error_of(body[:4] + noise)


@every_format
def test_every_truncation_is_detected(compress):
    body = compress(random.Random(0).randbytes(150) * 3)

    for size in range(len(body)):
        assert body_error_of(body[:size]), size
    assert "truncated" in body_error_of(body[:-1])


@every_format
def test_trailing_data_is_detected_wherever_the_frame_ends(compress):
    for size in range(70):
        body = compress(random.Random(0).randbytes(size))

        assert "trailing data" in body_error_of(body + b"\0")
        assert "trailing data" in body_error_of(body + body)


@seeded
@given(compressors, contents.filter(len))
def test_the_limit_is_exact(compress, content):
    assert decompress(compress(content), len(content)) == content
    with pytest.raises(ValueError, match="exceeds"):
        decompress(compress(content), len(content) - 1)


@every_format
def test_decompression_stops_at_the_limit(compress):
    oversized = compress(bytes(5 * MAX_BODY_BYTES))

    with bounded_memory():
        assert "exceeds the limit of 4194304 bytes" in body_error_of(oversized)
    assert body_error_of(compress(bytes(MAX_BODY_BYTES))) == ""


def test_a_missing_package_is_named_with_its_extra(monkeypatch):
    body = COMPRESSORS["lz4"](b"{}")
    monkeypatch.setitem(sys.modules, "lz4", None)

    assert body_error_of(body).endswith(
        'the lz4 package: in the clone of pragmatic-ddd, run pip install ".[rocketmq-compression]"'
    )
