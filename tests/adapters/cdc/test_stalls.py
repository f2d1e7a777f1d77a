"""When a task that makes no progress is restarted."""

import pytest

from pragmatic_ddd_cdc.stalls import StallTimer, stall_seconds


def restarts(progress_at, *, until):
    """Return the seconds at which a timer with a limit of 10 s asks for a restart."""
    now = 0
    timer = StallTimer(lambda: now)
    found = []
    while now < until:
        if (progress := progress_at(now)) is None:
            timer.reset()
        elif timer.needs_restart(progress, 10):
            found.append(now)
        now += 1
    return found


def test_the_limit_doubles_until_a_restart_helps():
    assert restarts(lambda now: "stalled" if now < 75 else "moved", until=90) == [10, 30, 70, 85]


def test_a_task_that_is_slow_or_idle_is_not_restarted():
    assert restarts(lambda now: now // 9, until=100) == []
    assert restarts(lambda now: None if now % 9 == 0 else "same", until=100) == []


@pytest.mark.parametrize(
    ("properties", "sees_heartbeats", "expected"),
    [
        ({}, True, 30),
        ({"connect.keep.alive.interval.ms": "2000"}, True, 4),
        ({"connect.keep.alive.interval.ms": "${env:INTERVAL}"}, True, 30),
        ({"connect.keep.alive.interval.ms": "2000"}, False, 150),
    ],
)
def test_the_limit_exceeds_the_interval_of_the_only_signal(properties, sees_heartbeats, expected):
    assert stall_seconds(properties, sees_heartbeats=sees_heartbeats) == expected
