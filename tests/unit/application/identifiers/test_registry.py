"""One generator for each sequence."""

import datetime as dt

import pytest

from pragmatic_ddd.application.identifiers import IdGeneratorRegistry
from pragmatic_ddd.errors import UnknownIdSequenceError
from tests.unit.application.identifiers.fakes import WatchedAllocator


def test_a_sequence_has_one_shared_generator() -> None:
    registry = IdGeneratorRegistry(WatchedAllocator(), {"test": 5, "other": 2})

    first, same = registry.generator("test"), registry.generator("test")

    assert first is same
    assert (first.segment_size, registry.generator("other").segment_size) == (5, 2)
    assert [first.next_id(), same.next_id(), registry.generator("other").next_id()] == [1, 2, 500]


def test_the_error_for_an_unknown_sequence_lists_the_known_ones() -> None:
    registry = IdGeneratorRegistry(WatchedAllocator(), {"test": 5, "other": 2})

    with pytest.raises(UnknownIdSequenceError) as refusal:
        registry.generator("tset")
    with pytest.raises(UnknownIdSequenceError, match="known sequences: none"):
        IdGeneratorRegistry(WatchedAllocator(), {}).generator("test")

    assert str(refusal.value) == (
        "cannot allocate an id from sequence 'tset': "
        "unknown sequence; known sequences: 'other', 'test'"
    )


def test_every_sequence_is_reserved_at_start_up() -> None:
    allocator = WatchedAllocator()
    IdGeneratorRegistry(allocator, {"test": 5, "other": 2}).reserve()

    assert {segment.sequence: segment.size for segment in allocator.segments} == {
        "test": 5,
        "other": 2,
    }


def test_a_sequence_unknown_to_the_allocator_fails_at_startup() -> None:
    with pytest.raises(UnknownIdSequenceError, match="tset"):
        IdGeneratorRegistry(WatchedAllocator(), {"tset": 5}).reserve()


def test_generators_inherit_the_patience_of_the_registry() -> None:
    patience = dt.timedelta(seconds=1)
    registry = IdGeneratorRegistry(WatchedAllocator(), {"test": 5}, patience=patience)

    assert registry.generator("test").patience == patience


@pytest.mark.parametrize(
    ("sizes", "message"),
    [
        ({"test": 0}, "segment_size = 0: must be at least 1"),
        ({"": 5}, "sequence = '': must not be blank"),
        (["test"], "segment_sizes = <list object>: expected a Mapping"),
    ],
)
def test_invalid_arguments_are_rejected(sizes: dict[str, int], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        IdGeneratorRegistry(WatchedAllocator(), sizes)
    with pytest.raises(TypeError, match="expected a str"):
        IdGeneratorRegistry(WatchedAllocator(), {}).generator(7)  # type: ignore[arg-type]
