"""When the scheduler next claims for a subscriber."""

import datetime as dt
import math

import pytest

from pragmatic_ddd.application.durable.claim_timetable import ClaimTimetable
from pragmatic_ddd.application.durable.subscribers import DurableSubscriber


@pytest.fixture
def timetable():
    """It has polled at second 100, so its next poll is at 110."""
    subscriber = DurableSubscriber(name="ship", handlers={})
    timetable = ClaimTimetable([subscriber], dt.timedelta(seconds=10))
    timetable.record_round(started_at=100, now=100, has_found_work=False)
    return timetable


@pytest.mark.parametrize(("wait_seconds", "due_at"), [(0, 0), (3, 105), (math.inf, 110)])
def test_a_claim_is_due_with_the_next_delivery_or_the_shared_poll(timetable, wait_seconds, due_at):
    timetable.record_round(started_at=102, now=102, has_found_work=True)
    timetable.record_claim("ship", wait_seconds, now=102)

    assert timetable.due_at("ship") == due_at


def test_a_rate_limit_postpones_a_wake_up(timetable):
    timetable.wake(["ship"], now=101)
    timetable.plan(throttled_until=lambda _: 130)

    assert timetable.due_at("ship") == 130
