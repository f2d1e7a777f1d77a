"""``next_ids`` of each id generator."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.identifiers import (
    SegmentIdGenerator,
    TextIdGenerator,
    Uuid7IdGenerator,
)
from pragmatic_ddd.errors import IdAllocationError, IdSequenceExhaustedError
from pragmatic_ddd.ports import IBatchIdGenerator
from tests.unit.application.identifiers.fakes import AWAY, WatchedAllocator, at_once


class Counter:
    """An ``IIdGenerator`` without ``next_ids``."""

    def __init__(self) -> None:
        self.numbers = itertools.count(1)

    def next_id(self) -> int:
        return next(self.numbers)


def numbers(allocator: WatchedAllocator) -> SegmentIdGenerator:
    return SegmentIdGenerator(allocator=allocator, sequence="test", segment_size=10, start=at_once)


@pytest.fixture(params=["segment", "text", "uuid"])
def ids(request: pytest.FixtureRequest) -> IBatchIdGenerator[object]:
    if request.param == "segment":
        return numbers(WatchedAllocator())
    return TextIdGenerator(numbers=Counter()) if request.param == "text" else Uuid7IdGenerator()


@pytest.mark.parametrize("count", [0, 1, 25])
def test_a_batch_has_the_requested_number_of_new_ids(ids, count):
    assert len({ids.next_id(), *ids.next_ids(count), ids.next_id()}) == count + 2


@pytest.mark.parametrize(
    ("count", "error"), [(-1, ValueError), ("3", TypeError), (True, TypeError)]
)
def test_an_invalid_count_is_rejected(ids, count, error):
    with pytest.raises(error, match=f"count = {count!r}"):
        ids.next_ids(count)


def test_a_large_batch_takes_one_reservation_and_prefetches_the_next_segment():
    allocator = WatchedAllocator()
    ids = TextIdGenerator(numbers=numbers(allocator), prefix="A", digits=3)
    ids.next_id()

    assert ids.next_ids(100) == [f"A{number:03}" for number in range(2, 102)]
    assert [segment.size for segment in allocator.segments] == [10, 91, 10]


def test_a_failed_reservation_uses_no_ids():
    allocator = WatchedAllocator()
    ids = numbers(allocator)
    ids.reserve()
    allocator.error = AWAY

    with pytest.raises(IdAllocationError):
        ids.next_ids(11)

    assert ids.next_ids(10) == list(range(1, 11))


def test_concurrent_batches_share_no_id():
    ids = SegmentIdGenerator(allocator=WatchedAllocator(), sequence="test", segment_size=10)

    with ThreadPoolExecutor(4) as pool:
        taken = sorted(itertools.chain.from_iterable(pool.map(ids.next_ids, range(30))))

    assert taken == list(range(1, sum(range(30)) + 1))


def test_a_batch_with_too_many_digits_is_rejected():
    with pytest.raises(IdSequenceExhaustedError, match="10 has more than 1 digits"):
        TextIdGenerator(numbers=Counter(), digits=1).next_ids(10)
