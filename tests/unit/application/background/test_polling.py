"""PollInterval: short after work was found, and the configured interval otherwise."""

import datetime as dt

import pytest

from pragmatic_ddd.application.background.polling import PollInterval


def interval_after(
    quiet_seconds: float, *, longest_seconds: float, is_adaptive: bool = True
) -> float:
    times = iter([100.0, 100.0 + quiet_seconds])
    interval = PollInterval(
        dt.timedelta(seconds=longest_seconds),
        is_adaptive=is_adaptive,
        monotonic=lambda: next(times),
    )
    interval.record_work()
    return interval.current().total_seconds()


@pytest.mark.parametrize(
    ("quiet_seconds", "expected"), [(0, 0.05), (0.25, 0.05), (1, 0.2), (4, 0.8), (5, 60)]
)
def test_the_interval_grows_with_the_quiet_time(quiet_seconds: float, expected: float) -> None:
    assert interval_after(quiet_seconds, longest_seconds=60) == expected


@pytest.mark.parametrize("quiet_seconds", [0, 4])
def test_a_shorter_configured_interval_is_kept(quiet_seconds: float) -> None:
    assert interval_after(quiet_seconds, longest_seconds=0.01) == 0.01


def test_the_interval_is_constant_unless_it_is_adaptive() -> None:
    assert interval_after(0, longest_seconds=60, is_adaptive=False) == 60


def test_the_configured_interval_applies_until_work_is_found() -> None:
    minute = dt.timedelta(minutes=1)

    assert PollInterval(minute, is_adaptive=True, monotonic=lambda: 0.0).current() == minute
