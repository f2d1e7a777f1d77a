"""Fork detection and argument validation of the in-memory segment allocator."""

import os

import pytest

from pragmatic_ddd.errors import IdAllocationError
from pragmatic_ddd_local import InMemorySegmentAllocator
from tests.support.forked import fork
from tests.support.script import needs_fork


@needs_fork
def test_a_forked_child_raises_instead_of_repeating_ids() -> None:
    allocator = InMemorySegmentAllocator({"test": 1})
    child = fork()
    if child == 0:
        try:
            allocator.allocate("test", size=1)
        except IdAllocationError as error:
            os._exit(7 if "after a fork" in str(error) else 1)
        os._exit(0)

    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    assert allocator.allocate("test", size=1).first == 1


@pytest.mark.parametrize(
    ("first_ids", "message"),
    [
        ({"test": 0}, r"first_ids\['test'\] = 0: must be at least 1"),
        ({"": 1}, "sequence = '': must not be blank"),
        ({"test": "1"}, r"first_ids\['test'\] = '1': expected an int"),
        ([], "first_ids = <list object>: expected a Mapping"),
    ],
)
def test_constructor_arguments_are_validated(first_ids: dict[str, int], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        InMemorySegmentAllocator(first_ids)
