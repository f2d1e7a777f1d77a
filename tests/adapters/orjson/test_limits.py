"""Size and nesting limits of events, and the memory that it takes to reject one."""

import functools
import resource
import sys
import zlib
from collections import Counter
from pathlib import Path
from typing import Any

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer, TextFormat, ValueCodecs
from tests.support.script import run_program

MIB = 1024 * 1024


@attrs.frozen
class Node:
    child: "Node | None" = None


class Noted(DomainEvent, name="test.noted"):
    plain: Any = None
    numbers: list[int] | None = None
    counts: dict[str, int] | None = None
    nodes: tuple[Node, ...] = ()


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Noted))


def read(payload, serializer=SERIALIZER):
    return serializer.deserialize(payload, event_type="test.noted", event_version=1)


def nested(wrap, depth):
    return functools.reduce(lambda value, _: wrap(value), range(depth), None)


@pytest.mark.parametrize("wrap", [lambda value: [value], lambda value: {"k": value}])
def test_json_of_254_levels_is_written_and_read_and_deeper_json_is_rejected(wrap):
    event = Noted(aggregate_id="1", plain=nested(wrap, 253))

    assert read(SERIALIZER.serialize(event)) == event
    with pytest.raises(EventSerializationError, match="field plain: nested too deeply"):
        SERIALIZER.serialize(Noted(aggregate_id="1", plain=nested(wrap, 256)))


def test_every_depth_of_a_recursive_class_that_is_written_can_be_read():
    for depth in range(100, 300):
        try:
            payload = SERIALIZER.serialize(Noted(aggregate_id="1", nodes=(nested(Node, depth),)))
        except EventSerializationError:
            break

    assert read(payload).nodes


def test_the_read_limit_is_exact_and_off_by_default():
    event = Noted(aggregate_id="1", plain="x" * 5 * MIB)
    payload = SERIALIZER.serialize(event)
    limited = attrs.evolve(SERIALIZER, max_read_bytes=len(payload))

    assert read(payload) == read(payload, limited) == event
    with pytest.raises(EventDeserializationError, match="increase max_read_bytes"):
        read(payload + b" ", limited)


@pytest.mark.parametrize("formats", [{}, {Node: TextFormat(lambda _: "", lambda _: Node())}])
@pytest.mark.parametrize(
    "plain", ["x" * 9000, [0] * 9000, [[]] * 9000, [{"": ""}] * 9000], ids=range(4)
)
def test_the_size_estimate_never_rejects_an_event_that_fits(plain, formats):
    serializer = OrjsonEventSerializer(EventTypeRegistry(codecs=ValueCodecs(text_formats=formats)))
    event = Noted(aggregate_id="1", plain=plain, nodes=(Node(Node()),) * 100)

    assert not serializer.exceeds_size(event, len(serializer.serialize(event)))
    assert serializer.exceeds_size(event, 9000)


@attrs.frozen(eq=False)
class NamedNode(Node):  # noqa: PLW1641  # it is never hashed
    name_that_its_text_omits: str = "x" * 100

    def __eq__(self, other):
        return isinstance(other, Node)


JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | st.floats(-9, 9) | st.text("aé\n", max_size=2),
    lambda inner: st.lists(inner) | st.dictionaries(st.text("ab", max_size=1), inner),
    max_leaves=8,
)


def assert_not_rejected(event, serializer=SERIALIZER):
    assert not serializer.exceeds_size(event, len(serializer.serialize(event)))


@settings(max_examples=30)
@given(JSON_VALUES)
def test_the_size_estimate_is_a_lower_bound_for_any_json(value):
    # Repeated, so that one byte too many outweighs what the event's other fields leave uncounted.
    assert_not_rejected(Noted(aggregate_id="1", plain=[value] * 200))


def test_the_size_estimate_omits_the_fields_of_a_subclass_that_is_written_as_text():
    codecs = ValueCodecs(text_formats={Node: TextFormat(lambda _: "", lambda _: Node())})
    serializer = OrjsonEventSerializer(EventTypeRegistry(codecs=codecs))

    assert_not_rejected(Noted(aggregate_id="1", nodes=(NamedNode(),) * 200), serializer)


def test_the_size_estimate_omits_the_field_name_of_a_typed_key():
    @attrs.frozen
    class Sku:
        stock_keeping_unit: str

    class Counted(DomainEvent, name="test.counted"):
        stock: dict[Sku, int]

    assert_not_rejected(Counted(aggregate_id="1", stock={Sku(str(n)): 1 for n in range(200)}))


def test_the_size_estimate_allows_for_a_format_that_compresses_bytes():
    class Scanned(DomainEvent, name="test.scanned"):
        image: bytes

    compressed = TextFormat(
        lambda image: zlib.compress(image).hex(), lambda text: zlib.decompress(bytes.fromhex(text))
    )
    codecs = ValueCodecs(text_formats={bytes: compressed})
    serializer = OrjsonEventSerializer(EventTypeRegistry(codecs=codecs))

    assert_not_rejected(Scanned(aggregate_id="1", image=bytes(9000)), serializer)


@pytest.mark.parametrize("item", [0, "", [0], {"a": 1}, Counter(a=1)], ids=repr)
def test_many_small_values_are_rejected_as_soon_as_they_do_not_fit(item):
    event = Noted(aggregate_id="1", plain=[item] * 1000)

    assert_not_rejected(event)
    assert SERIALIZER.exceeds_size(event, len(SERIALIZER.serialize(event)) - 100)


def test_an_upcaster_that_runs_out_of_memory_does_not_make_the_payload_invalid():
    class NotedAgain(DomainEvent, name="test.noted", version=2):
        pass

    def upcast(_):
        raise MemoryError

    registry = EventTypeRegistry(NotedAgain)
    registry.register_upcaster(NotedAgain, from_version=1, upcaster=upcast)

    with pytest.raises(MemoryError):
        read(b'{"aggregate_id":"1"}', OrjsonEventSerializer(registry))


def reject_under_memory_cap():
    """Run in a child process, which may grow by 100 MiB once its inputs exist."""
    count = 240_000
    members = {
        r"numbers\[0\]": b'"numbers":[' + b"1.5," * count + b"1]",
        r"nodes\[0\].child": b'"nodes":[' + b'{"child":1},' * (count // 2) + b"{}]",
        r"counts\[\.\.\.\]": b'"counts":{%s}'
        % b",".join(b'"%d":1.5' % n for n in range(count // 2)),
        "nested too deeply": b'"nodes":[' + b'{"child":' * 1000 + b"null" + b"}" * 1000 + b"]",
        "invalid JSON": b'"plain":' + b"[" * count + b"]" * count,
    }
    wrong = [{"numbers": [1.5] * 10**6}, {"nodes": (Node(1),) * 10**6}, {"plain": [b""] * 10**6}]
    large = [
        Noted(aggregate_id="1", plain=value) for value in ("x" * 120 * MIB, [[0] * 10**4] * 10**4)
    ]
    valid = b'{"aggregate_id":"1","plain":"%s"}' % (b"x" * 30 * MIB)
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + 100 * MIB,) * 2)

    for message, member in members.items():
        with pytest.raises(EventDeserializationError, match=message):
            read(b'{"aggregate_id":"1",%s}' % member)
    with pytest.raises(MemoryError):  # retried, unlike an EventDeserializationError
        read(valid)
    for fields in wrong:
        with pytest.raises(EventSerializationError, match=r"\[0\]"):
            SERIALIZER.serialize(Noted(aggregate_id="1", **fields))
    for event in large:
        with pytest.raises(EventSerializationError, match="largest_payload_bytes"):
            EventEncoding(serializer=SERIALIZER).encode(snapshot_of(event), aggregate_type="test")


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and RLIMIT_AS")
@pytest.mark.extended
def test_invalid_and_oversized_events_are_rejected_under_a_memory_cap():
    child = run_program(
        "tests.adapters.orjson.test_limits:reject_under_memory_cap", timeout_seconds=110
    )

    assert child.returncode == 0, child.stderr[-2000:]
