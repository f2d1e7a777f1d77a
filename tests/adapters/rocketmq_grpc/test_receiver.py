"""A message that is read right after a stall may have arrived at its start."""

import attrs
import pytest

from pragmatic_ddd_rocketmq_grpc.receiver import StallDetector


@attrs.define
class Clock:
    now: float = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def stalls(clock: Clock) -> StallDetector:
    return StallDetector(clock)


def test_arrival_is_now_without_a_stall(stalls: StallDetector, clock: Clock) -> None:
    for _ in range(20):
        clock.now += 0.5
        stalls.tick()

    clock.now += 0.5
    assert stalls.arrival() == clock.now


def test_arrival_after_a_stall_is_its_start(stalls: StallDetector, clock: Clock) -> None:
    clock.now += 40

    assert stalls.arrival() == 100


def test_stall_is_remembered_for_a_few_ticks(stalls: StallDetector, clock: Clock) -> None:
    clock.now += 40
    stalls.tick()
    clock.now += 0.25
    stalls.tick()

    assert stalls.arrival() == 100


def test_stall_is_forgotten_later(stalls: StallDetector, clock: Clock) -> None:
    clock.now += 40
    for _ in range(10):
        stalls.tick()
        clock.now += 0.25

    assert stalls.arrival() == clock.now


def test_consecutive_stalls_count_from_the_first(stalls: StallDetector, clock: Clock) -> None:
    clock.now += 40
    stalls.tick()
    clock.now += 1.5

    assert stalls.arrival() == 100


def test_separate_stalls_count_from_the_last(stalls: StallDetector, clock: Clock) -> None:
    clock.now += 40
    for _ in range(10):
        stalls.tick()
        clock.now += 0.25
    stalls.tick()
    clock.now += 40

    assert stalls.arrival() == clock.now - 40


def test_constant_stalls_do_not_expire_every_lease(stalls: StallDetector, clock: Clock) -> None:
    for _ in range(100):
        clock.now += 1
        stalls.tick()

    assert stalls.arrival() >= clock.now - 4
