"""BatchPrefetcher: the order of prefetched batches, errors and the adaptive depth."""

import threading
from collections.abc import Callable, Sequence

import pytest

from pragmatic_ddd.application.background.threads import Task, start_task
from pragmatic_ddd.application.outbox.relay.batches import BatchPrefetcher
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import ClaimedMessage
from tests.support.outbox_builders import (
    DEADLINE,
    a_message,
    ctrl_c_at_wait,
)

_SIZE = 2


def a_batch(number: int, size: int = _SIZE) -> list[ClaimedMessage]:
    return [
        ClaimedMessage(id=number * 10 + place, message=a_message("m"), claim_token="t", deadline=1)
        for place in range(size)
    ]


def one_after_the_other(
    answers: Sequence[list[ClaimedMessage] | Exception],
) -> Callable[[], list[ClaimedMessage]]:
    """Return a claim function that returns or raises the given values in turn."""
    left = iter(answers)

    def claim() -> list[ClaimedMessage]:
        answer = next(left)
        if isinstance(answer, Exception):
            raise answer
        return answer

    return claim


def begun(ahead: BatchPrefetcher, *, one_only: bool = False) -> int:
    """Start prefetches that return nothing, and return how many were started."""
    calls: list[None] = []

    def claim() -> list[ClaimedMessage]:
        calls.append(None)
        return []

    ahead.begin(claim, one_only=one_only)
    for prefetch in ahead._claims:
        prefetch.take()
    ahead._claims.clear()
    return len(calls)


def waited_for(ahead: BatchPrefetcher) -> None:
    """Wait until each claim is over, so that the next one begins after it."""
    for prefetch in ahead._claims:
        if prefetch._task is not None:
            prefetch._task.join()


def test_batches_are_returned_in_the_order_they_were_started() -> None:
    ahead = BatchPrefetcher()
    batches = [a_batch(number) for number in range(3)]
    claim = one_after_the_other(batches)

    ahead._depth = 1
    ahead.begin(claim)
    waited_for(ahead)
    ahead._depth = 2
    ahead.begin(claim)

    assert ahead.take() == batches[0]
    assert ahead.take() == batches[1]
    assert ahead.take() == []


def test_claims_in_flight_count_towards_the_depth() -> None:
    ahead = BatchPrefetcher()
    calls: list[None] = []

    def claim() -> list[ClaimedMessage]:
        calls.append(None)
        return a_batch(len(calls))

    ahead.begin(claim)
    ahead.begin(claim)
    ahead.take()
    ahead.begin(claim)
    ahead.take_all([])

    assert len(calls) == 3


def test_a_partial_batch_reduces_the_depth() -> None:
    ahead = BatchPrefetcher()

    ahead.adjust_depth(_SIZE - 1, _SIZE)
    assert begun(ahead) == 1
    ahead.adjust_depth(_SIZE - 1, _SIZE)
    assert begun(ahead) == 0
    ahead.adjust_depth(_SIZE - 1, _SIZE)
    assert begun(ahead) == 0
    assert begun(ahead, one_only=True) == 0


def test_empty_prefetches_reduce_the_depth() -> None:
    ahead = BatchPrefetcher()
    ahead.begin(list)

    assert ahead.take() == []

    assert begun(ahead) == 0


def test_consecutive_full_batches_increase_the_depth() -> None:
    ahead = BatchPrefetcher()
    ahead.adjust_depth(1, _SIZE)
    ahead.adjust_depth(1, _SIZE)

    for _ in range(15):
        ahead.adjust_depth(_SIZE, _SIZE)
    assert begun(ahead) == 0
    ahead.adjust_depth(_SIZE, _SIZE)
    assert begun(ahead) == 1
    for _ in range(16):
        ahead.adjust_depth(_SIZE, _SIZE)
    assert begun(ahead) == 2


def test_a_partial_batch_resets_the_count_of_full_batches() -> None:
    ahead = BatchPrefetcher()
    ahead.adjust_depth(1, _SIZE)
    ahead.adjust_depth(1, _SIZE)

    for size in (*[_SIZE] * 15, 1, *[_SIZE] * 15):
        ahead.adjust_depth(size, _SIZE)

    assert begun(ahead) == 0


def test_one_only_limits_the_depth_to_one() -> None:
    assert begun(BatchPrefetcher(), one_only=True) == 1


def test_an_empty_outbox_resets_the_depth_to_the_maximum() -> None:
    ahead = BatchPrefetcher()
    ahead.adjust_depth(1, _SIZE)
    ahead.adjust_depth(1, _SIZE)

    ahead.adjust_depth(0, _SIZE)

    assert begun(ahead) == 2


def test_a_failed_prefetch_does_not_lose_the_other_batches() -> None:
    ahead = BatchPrefetcher()
    batch = a_batch(1)
    claim = one_after_the_other([OutboxStoreError("away"), batch])
    ahead._depth = 1
    ahead.begin(claim)
    waited_for(ahead)
    ahead._depth = 2
    ahead.begin(claim)

    with pytest.raises(OutboxStoreError, match="away"):
        ahead.take()

    assert ahead.take() == batch


def test_take_all_skips_failed_prefetches() -> None:
    ahead = BatchPrefetcher()
    batch = a_batch(1)
    ahead.begin(one_after_the_other([OutboxStoreError("away"), batch]))

    taken: list[ClaimedMessage] = []
    ahead.take_all(taken)

    assert taken == batch


def test_a_failed_thread_start_prefetches_nothing_and_keeps_the_depth() -> None:
    def no_more(_: Task) -> None:
        raise RuntimeError("can't start new thread")

    ahead = BatchPrefetcher(start=no_more)
    ahead.begin(list)
    assert ahead.take() == []

    ahead.start = start_task
    assert begun(ahead) == 2


def test_ctrl_c_during_take_all_loses_no_batch() -> None:
    ahead, gate = BatchPrefetcher(), threading.Event()
    batches = [a_batch(1), a_batch(2)]
    ahead._depth = 1
    ahead.begin(lambda: batches[0])
    waited_for(ahead)

    def waits() -> list[ClaimedMessage]:
        assert gate.wait(DEADLINE.total_seconds())
        return batches[1]

    ahead._depth = 2
    ahead.begin(waits)
    taken: list[ClaimedMessage] = []
    with ctrl_c_at_wait(2):
        ahead.take_all(taken)
    assert taken == batches[0]
    gate.set()
    ahead.take_all(taken)

    assert taken == [*batches[0], *batches[1]]
