"""When the scheduler next claims for a subscriber."""

import datetime as dt
import math
import time

import pytest

from pragmatic_ddd.application.background import polling
from pragmatic_ddd.application.durable.claim_timetable import ClaimTimetable
from pragmatic_ddd.application.durable.subscribers import DurableHandler, DurableSubscriber
from tests.unit.application.durable.builders import a_delivery, queue_of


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
    timetable.record_claim("ship", wait_seconds, now=102, has_found_work=False)

    assert timetable.due_at("ship") == due_at


def test_a_rate_limit_postpones_a_wake_up(timetable):
    timetable.wake(["ship"], now=101)
    timetable.plan(throttled_until=lambda _: 130)

    assert timetable.due_at("ship") == 130


def test_a_poll_that_is_due_plans_the_next_one_from_the_end_of_its_round(timetable):
    timetable.record_round(started_at=110, now=112, has_found_work=False)
    timetable.record_claim("ship", math.inf, now=112, has_found_work=False)

    assert timetable.due_at("ship") == 122


def test_a_wake_up_during_a_claim_outlasts_its_result(timetable):
    timetable.wake(["ship"], now=101)
    timetable.wake(["ship"], now=102)
    timetable.record_claim("ship", math.inf, now=103, has_found_work=False)
    assert (timetable.due_at("ship"), timetable.planned_at("ship")) == (101, 110)

    timetable.plan(throttled_until=lambda _: 0)

    assert timetable.planned_at("ship") == 101


@pytest.mark.parametrize(
    ("state", "due_at"),
    [
        ({"is_drained": True}, 110),
        ({"is_drained": False}, 105),
        ({"is_drained": True, "is_probe": True}, 105),
    ],
    ids=str,
)
def test_a_release_makes_a_claim_due_only_if_it_may_find_more(timetable, state, due_at):
    timetable.record_claim("ship", math.inf, now=100, has_found_work=False)

    timetable.record_release([queue_of(a_delivery(), **state)], now=105)

    assert timetable.due_at("ship") == due_at


def test_a_release_makes_the_claims_of_the_dependent_subscribers_due():
    dependencies = {"ship": [], "mail": ["ship"], "audit": ["mail"]}
    subscribers = [
        DurableSubscriber(
            name=name, handlers={"step": DurableHandler(call=print, depends_on=first)}
        )
        for name, first in dependencies.items()
    ]
    timetable = ClaimTimetable(subscribers, dt.timedelta(seconds=10))
    timetable.record_round(started_at=100, now=100, has_found_work=False)
    for name in dependencies:
        timetable.record_claim(name, math.inf, now=100, has_found_work=False)

    timetable.record_release([queue_of(a_delivery(), is_drained=True)], now=105)

    assert [timetable.due_at(name) for name in dependencies] == [110, 105, 110]
    assert [timetable.has_dependents(name) for name in dependencies] == [True, True, False]


def miss_repeatedly(timetable, subscriber):
    """Return the time just before the last of five notified claims that find nothing."""
    for _ in range(5):
        now = time.monotonic()
        timetable.notify([subscriber], now)
        timetable.plan(throttled_until=lambda _: 0)
        timetable.record_round(started_at=now, now=now, has_found_work=False)
        timetable.record_claim(subscriber, math.inf, now, has_found_work=False)
    return now


@pytest.fixture
def two_subscribers(monkeypatch):
    monkeypatch.setattr(polling, "_FORGET_AFTER_SECONDS", 3600)  # the machine may stall
    subscribers = [DurableSubscriber(name=name, handlers={}) for name in ("ship", "mail")]
    return ClaimTimetable(subscribers, dt.timedelta(hours=1))


def test_empty_claims_postpone_only_the_notifications_of_their_subscriber(two_subscribers):
    now = miss_repeatedly(two_subscribers, "ship")
    two_subscribers.record_claim("mail", math.inf, now, has_found_work=False)

    two_subscribers.notify(["ship", "mail"], now)
    due_at = two_subscribers.due_at("ship")
    two_subscribers.plan(throttled_until=lambda _: 0)

    assert now + 0.05 <= due_at <= time.monotonic() + 0.15
    assert two_subscribers.planned_at("ship") == due_at
    assert two_subscribers.planned_at("mail") == now


def test_a_wake_up_from_the_same_process_does_not_wait_for_the_backoff(two_subscribers):
    now = miss_repeatedly(two_subscribers, "ship")

    two_subscribers.notify(["ship"], now)
    two_subscribers.wake(["ship"], now)
    two_subscribers.plan(throttled_until=lambda _: 0)

    assert two_subscribers.planned_at("ship") == now


def test_a_claim_that_finds_work_ends_the_backoff(two_subscribers):
    now = miss_repeatedly(two_subscribers, "ship")

    two_subscribers.notify(["ship"], now)
    two_subscribers.record_claim("ship", math.inf, now, has_found_work=True)

    assert two_subscribers.due_at("ship") == now
