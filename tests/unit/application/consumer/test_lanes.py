"""Which received messages may be handled, together with which, and when."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.consumer.lanes import Lanes
from pragmatic_ddd.ports.consumer import InboundMessage

_SECONDS = 30


def a_message(name, **options):
    """Return a message whose lane is the first letter of its name."""
    return InboundMessage(
        raw=name, key=name, lane=name[0], description=name, event_type="", read=None, **options
    )


def lanes_with(*messages):
    lanes = Lanes()
    lanes.add(a_message(message) if isinstance(message, str) else message for message in messages)
    return lanes


def names(batch):
    return [message.raw for message in batch]


@pytest.fixture
def take_later():
    """Return a function that starts a ``take`` and checks that it has to wait."""
    used = []

    def start(lanes):
        used.append(lanes)
        future = pool.submit(lanes.take)
        with pytest.raises(TimeoutError):
            future.result(0.05)
        return future

    with ThreadPoolExecutor() as pool:
        yield start
        for lanes in used:
            lanes.close(0)


def test_lanes_run_concurrently_and_each_in_order(take_later):
    lanes = lanes_with("a1", "a2", "b1")
    first, other = lanes.take(), lanes.take()
    assert names(first + other) == ["a1", "b1"]

    waiting = take_later(lanes)
    lanes.finish(first)
    lanes.add([a_message("c1")])

    assert names(waiting.result(_SECONDS) + lanes.take()) in (["a2", "c1"], ["c1", "a2"])


def test_a_postponed_message_blocks_only_its_lane():
    lanes = lanes_with("a1", "a2")
    until = time.monotonic() + 0.1
    lanes.postpone(lanes.take(), until)
    assert (lanes.size("a"), lanes.runnable, lanes.busy_lanes) == (2, 0, 0)
    lanes.add([a_message("b1")])

    assert names(lanes.take()) == ["b1"]
    retry = lanes.take()
    assert names(retry) == ["a1"]
    assert time.monotonic() >= until
    lanes.finish(retry)
    assert names(lanes.take()) == ["a2"]


def test_a_delayed_message_waits_with_its_successors():
    until = time.monotonic() + 0.1
    lanes = lanes_with("a1", a_message("a2", not_before=until), "a3")

    lanes.finish(lanes.take())

    assert names(lanes.take(10)) == ["a2", "a3"]
    assert time.monotonic() >= until


def test_an_exclusive_message_runs_alone(take_later):
    lanes = lanes_with("a1", a_message("b1", is_exclusive=True), "c1")
    first = lanes.take()
    waiting = take_later(lanes)
    lanes.revoke(["b", "c"])
    lanes.add([a_message("d1")])
    second = waiting.result(_SECONDS)
    assert names(second) == ["d1"]

    lanes.add([a_message("b2", is_exclusive=True), a_message("c2")])
    lanes.finish(first)
    lanes.finish(second)

    exclusive = lanes.take(10)
    assert names(exclusive) == ["b2"]
    waiting = take_later(lanes)
    lanes.finish(exclusive)
    lanes.add([a_message("e1")])
    assert names(waiting.result(_SECONDS)) == ["c2"]


def test_a_redelivered_message_waits_for_the_revoked_attempt():
    lanes = lanes_with("a1", "a2", "b1")
    running = lanes.take()

    assert names(lanes.revoke()) == ["a2", "b1"]

    lanes.add([again := a_message("a1"), other := a_message("c1")])
    assert lanes.take() == [other]
    assert lanes.is_running("a")
    assert lanes.postpone(running, time.monotonic() + 3600) == running
    assert lanes.take() == [again]


def test_revoking_removes_a_paused_lane_and_keeps_the_others():
    lanes = lanes_with("a1", "b1")
    for _ in range(2):
        lanes.postpone(lanes.take(), time.monotonic() + 0.2)

    assert names(lanes.revoke(["a"])) == ["a1"]

    assert names(lanes.take(10)) == ["b1"]
    assert (lanes.size("a"), lanes.runnable) == (0, 1)


def test_a_batch_spans_lanes_and_is_split_after_a_failure():
    lanes = lanes_with("a1", "b1", "a2", "b2", "a3", "b3")
    batch = lanes.take(4)
    assert names(batch) == ["a1", "a2", "a3", "b1"]

    lanes.postpone(batch, 0.0)

    taken = []
    while lanes.runnable:
        lanes.finish(batch := lanes.take(4))
        taken.append(names(batch))
    assert taken == [["a1"], ["b1"], ["a2"], ["b2", "b3"], ["a3"]]


def test_closed_lanes_end_when_their_handlers_finish():
    lanes = lanes_with("a1", "b1")
    running = lanes.take()

    lanes.close(time.monotonic() + 3600)

    assert lanes.take() == []
    assert not lanes.has_ended
    is_waiting = threading.Event()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(lanes.wait_until, lambda: bool(is_waiting.set()), 2 * _SECONDS)
        is_waiting.wait(_SECONDS)
        lanes.finish(running)
        assert waiting.result(_SECONDS) is False
    assert lanes.has_ended


def test_many_threads_keep_the_order_of_each_lane():
    lanes, done, failed = Lanes(), {lane: [] for lane in "abcde"}, set()

    def work():
        while batch := lanes.take(3):
            if fresh := {message.raw for message in batch if message.raw.endswith("7")} - failed:
                failed.update(fresh)
                lanes.postpone(batch, time.monotonic() + 0.001)
                continue
            for message in batch:
                done[message.lane].append(int(message.raw[1:]))
            lanes.finish(batch)

    with ThreadPoolExecutor(8) as pool:
        working = [pool.submit(work) for _ in range(8)]
        for number in range(100):
            lanes.add(a_message(f"{lane}{number}") for lane in done)
        lanes.wait_until(lambda: not any(map(lanes.size, done)), _SECONDS)
        lanes.close(0)
    assert [future.exception() for future in working] == [None] * 8
    assert list(done.values()) == [list(range(100))] * 5


def test_lanes_take_turns():
    lanes, taken = lanes_with("a1", "a2", "a3", "b1", "b2"), []

    while lanes.runnable:
        lanes.finish(batch := lanes.take())
        taken += names(batch)

    assert taken == ["a1", "b1", "a2", "b2", "a3"]


@pytest.mark.parametrize("backoff", [0.0, 0.1])
def test_a_thread_that_takes_a_message_wakes_another_for_the_rest(take_later, backoff):
    lanes = lanes_with("a1", "b1", "b2")
    failed, other = lanes.take(), lanes.take()
    waiting = take_later(lanes)

    lanes.finish(other)
    lanes.postpone(failed, time.monotonic() + backoff)

    assert names(lanes.take()) == ["b2"]
    assert names(waiting.result(_SECONDS)) == ["a1"]


def test_a_reader_wakes_when_its_condition_is_met():
    lanes, is_waiting = lanes_with("a1"), threading.Event()
    running = lanes.take()

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(
            lanes.wait_until, lambda: is_waiting.set() or not lanes.size("a"), 2 * _SECONDS
        )
        is_waiting.wait(_SECONDS)
        lanes.finish(running)
        assert waiting.result(_SECONDS)


@pytest.mark.parametrize("special", [{"is_last_attempt": True}, {"rejection": ValueError()}])
def test_a_message_that_may_be_dead_lettered_at_once_shares_no_batch(special):
    lanes = lanes_with("a1", a_message("a2", **special), a_message("b1", **special), "c1")

    assert [names(lanes.take(10)) for _ in range(3)] == [["a1"], ["b1"], ["c1"]]


def test_closing_again_keeps_the_first_deadline():
    lanes = lanes_with("a1")
    lanes.take()

    lanes.close(time.monotonic() + 3600)
    lanes.close(0)

    assert not lanes.has_ended
