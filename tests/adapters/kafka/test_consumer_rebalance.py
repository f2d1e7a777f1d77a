"""Members of a group that come and go while events are handled."""

import datetime as dt
import itertools
import logging
import threading
import time
from collections import deque

import pytest

from tests.adapters.kafka.stage import Stage
from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import eventually

pytestmark = pytest.mark.service("kafka")

SECOND = dt.timedelta(seconds=1)


def test_clean_rebalances_repeat_nothing_and_log_no_warning(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    """Events keep arriving, so the members also commit in the middle of each rebalance."""
    aggregates, numbers = stage.one_of_each_partition(), itertools.count()

    def is_shared_by(*members: str) -> bool:
        handled_by = _share(stage, aggregates, next(numbers))
        time.sleep(0.15)  # an idle member commits
        return handled_by == set(members)

    first = stage.join("a")
    eventually(lambda: is_shared_by("a"))
    stage.join("b")
    eventually(lambda: is_shared_by("a", "b"))
    stage.join("c")
    eventually(lambda: is_shared_by("a", "b", "c"))
    first.shutdown()
    eventually(lambda: is_shared_by("b", "c"))

    expected = list(range(next(numbers)))
    assert stage.recorded.numbers() == dict.fromkeys(aggregates, expected)
    assert [
        record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING
    ] == []


@pytest.mark.slow
def test_frequent_rebalances_keep_events_unique_and_ordered(stage: Stage) -> None:
    aggregates = [f"order-{number}" for number in range(20)]
    waiting = deque([stage.join("0")])
    for number in range(12):
        stage.publish(aggregates, [number])
        waiting.append(stage.join(str(number + 1)))
        if number % 3:
            waiting.popleft().shutdown()

    stage.recorded.wait_for(20 * 12)
    for of in aggregates:
        assert stage.recorded.numbers()[of] == list(range(12))


def test_partition_revoked_in_backoff_resumes_when_reassigned(stage: Stage) -> None:
    """A backoff ends when its partition is revoked."""
    aggregates = stage.one_of_each_partition()
    is_mended = threading.Event()
    tried: set[str] = set()

    def fail(event: OrderPaid) -> None:
        tried.add(event.aggregate_id)
        if not is_mended.is_set():
            raise ValueError("not here")

    stage.join("a", fail, retry_backoff_base=300 * SECOND, retry_backoff_cap=300 * SECOND)
    stage.publish(aggregates, [0])
    eventually(lambda: tried == set(aggregates))
    other = stage.join("b")
    eventually(lambda: stage.recorded.members() == {"b"})
    moved = set(stage.recorded.numbers("b"))
    other.shutdown()
    is_mended.set()

    stage.publish(sorted(moved), [1])

    eventually(
        lambda: set(stage.recorded.numbers("a")) == moved, lambda: (moved, stage.recorded.calls)
    )
    for of in moved:
        assert stage.recorded.numbers()[of] == [0, 1]


@pytest.mark.parametrize("is_in_time", [True, False])
def test_rebalance_waits_for_a_running_handler_until_its_timeout(
    stage: Stage, caplog: pytest.LogCaptureFixture, *, is_in_time: bool
) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def block(_: OrderPaid) -> None:
        has_begun.set()
        may_end.wait()

    stage.settings = {
        "client_settings": ("partition.assignment.strategy=range",),  # revokes every partition
        "session_timeout": 3 * SECOND,
        "max_poll_interval": (300 if is_in_time else 3) * SECOND,
    }
    caplog.set_level(logging.INFO)
    *_, moving = stage.one_of_each_partition()  # "range" gives it to the last client id
    stage.join("a", block, client_id="a")
    stage.members.callback(may_end.set)
    stage.publish([moving], range(2))
    eventually(has_begun.is_set)

    stage.join("b", client_id="b")
    eventually(lambda: "is giving up" in caplog.text)
    if is_in_time:
        may_end.set()

    eventually(lambda: 1 in stage.recorded.numbers("b")[moving])
    assert stage.recorded.numbers("b")[moving] == ([1] if is_in_time else [0, 1])
    eventually(lambda: ("while a handler was running" in caplog.text) is not is_in_time)


def test_members_of_one_process_handle_concurrently(stage: Stage) -> None:
    aggregates = stage.one_of_each_partition()
    together = threading.Barrier(3)
    by_thread: dict[str, str] = {}

    def meet(event: OrderPaid) -> None:
        by_thread[event.aggregate_id] = threading.current_thread().name
        if event.total == 0:
            together.wait(30)

    stage.join("a", meet, consumer_threads=3)
    rounds = itertools.count(1)

    def have_a_partition_each() -> bool:
        _share(stage, aggregates, next(rounds))
        return len(set(by_thread.values())) == 3

    eventually(have_a_partition_each)

    _share(stage, aggregates, 0)

    assert all(numbers[-1] == 0 for numbers in stage.recorded.numbers().values())


def test_restart_of_a_static_member_moves_no_partitions(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    aggregates = stage.one_of_each_partition()
    with caplog.at_level(logging.INFO):
        leaving = stage.join("a", group_instance_id="a", session_timeout=20 * SECOND)
        stage.join("b", group_instance_id="b", session_timeout=20 * SECOND)
        rounds = itertools.count()
        eventually(lambda: _share(stage, aggregates, next(rounds)) == {"a", "b"})
        of_b = {of for who, of, number in stage.recorded.calls[-3:] if who == "b"}
        leaving.shutdown()
        caplog.clear()

        stage.join("a", group_instance_id="a", session_timeout=20 * SECOND)
        assert _share(stage, aggregates, next(rounds)) == {"a", "b"}

    assert {of for who, of, number in stage.recorded.calls[-3:] if who == "b"} == of_b
    assert sum("was assigned" in record.message for record in caplog.records) == 1


def _share(stage: Stage, aggregates: list[str], number: int) -> set[str]:
    """Publish one event of each aggregate, and return who handles them."""
    begun = len(stage.recorded.calls)
    stage.publish(aggregates, [number])
    eventually(lambda: len(stage.recorded.calls) >= begun + 3)
    return {who for who, _, _ in stage.recorded.calls[begun:]}


def test_duplicate_instance_id_fences_the_older_member(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    fenced = stage.join("a", group_instance_id="same")
    stage.publish(["order-1"], [0])
    stage.recorded.wait_for(1)

    stage.join("b", group_instance_id="same")
    eventually(lambda: "fatal client error" in caplog.text)
    stage.publish(["order-1"], [1])

    stage.recorded.wait_for(2)
    assert "fenced" in caplog.text
    eventually(lambda: not fenced.check_health().is_live)
    assert stage.recorded.calls[-1][0] == "b"
