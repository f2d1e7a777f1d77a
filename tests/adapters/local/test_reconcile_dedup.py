import datetime as dt
from collections.abc import Callable

import pytest

from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd_local import InMemoryReconcileDedup

_A_MINUTE = dt.timedelta(minutes=1)


def test_entries_older_than_the_window_expire() -> None:
    clock = SettableClock()
    dedup = InMemoryReconcileDedup(_A_MINUTE, clock)
    for number in range(100):
        assert dedup.begin("orders", number)
    clock.advance(_A_MINUTE)

    assert dedup.begin("orders", "o1")
    assert len(dedup._begun) == 1


def test_a_clock_that_steps_back_does_not_extend_the_window() -> None:
    clock = SettableClock()
    dedup = InMemoryReconcileDedup(_A_MINUTE, clock)
    assert dedup.begin("orders", "o1")
    clock.advance(dt.timedelta(days=-1))

    assert dedup.begin("orders", "o1")


def test_an_invalid_window_is_rejected() -> None:
    make: Callable[..., object] = InMemoryReconcileDedup
    with pytest.raises(ValueError, match=r"^window = datetime.timedelta\(0\): must be positive$"):
        make(dt.timedelta())
    with pytest.raises(TypeError, match=r"^window = 60: expected a timedelta$"):
        make(60)
