"""The audit of the checkout scenario notices each violation."""

import collections

import pytest

from tests.acceptance.e2e.checkout.audit import VIOLATIONS, Plan, judge


def at(second):
    return [{"occurred_at": f"2026-01-01T00:00:{second}+00:00", "reason": "overdue"}]


TIMED_OUT = {
    "checkout.payment-requested": at(10),
    "timer fired": at(15),
    "checkout.failed": at(15),
    "order.cancelled": at(16),
    "payment.refunded": at(16),
}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"order.cancelled": []}, ["unfinished"]),
        ({"checkout.succeeded": at(16)}, ["ended_twice"]),
        ({"checkout.failed": at(14.999)}, ["fired_early"]),
        ({"timer fired": at(14.999)}, ["fired_early"]),
        ({"checkout.shipment-requested": at(14)}, ["wrong_outcome"]),
        ({"payment.refunded": []}, ["wrong_outcome"]),
        ({"payment.refunded": at(16) * 2}, ["ended_twice", "wrong_outcome"]),
    ],
)
def test_violations_of_a_lost_race(changes, expected) -> None:
    events = collections.defaultdict(list, TIMED_OUT | changes)

    figures = judge(Plan("racing", is_deliverable=True), events, ("cancelled", "refunded", None))

    assert [name for name in VIOLATIONS if figures.get(name)] == expected
