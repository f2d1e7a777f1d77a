"""The saga's decisions, without a database."""

import datetime as dt
from decimal import Decimal

import pytest

from examples.checkout.contracts import (
    CheckoutFailed,
    PaymentReceived,
    PaymentRequested,
    ShipmentRequested,
)
from examples.checkout.orders.domain import Checkout, Money, OrderSubmitted, PaymentOverdue
from pragmatic_ddd_pytest import assert_events

HOUR = dt.timedelta(hours=1)
REQUESTED = PaymentRequested(aggregate_id="1", amount=Decimal(25), currency="EUR")


@pytest.fixture
def saga() -> Checkout:
    saga, total = Checkout.for_key("1"), Money.of("25 EUR")
    saga.submitted(OrderSubmitted(aggregate_id="1", total=total, address="home", pay_within=HOUR))
    return saga


def test_payment_cancels_the_timeout_and_requests_the_shipment(saga: Checkout) -> None:
    assert saga.triggered_events.scheduled()["payment"].after == HOUR

    saga.paid(PaymentReceived(aggregate_id="1"))

    assert_events(saga, [REQUESTED, ShipmentRequested(aggregate_id="1", address="home")])
    assert "payment" in saga.triggered_events.cancelled()
    assert not saga.is_completing


def test_timeout_fails_the_checkout(saga: Checkout) -> None:
    saga.overdue(PaymentOverdue(aggregate_id="1"))

    failed = CheckoutFailed(aggregate_id="1", reason="the payment is overdue")
    assert_events(saga, [REQUESTED, failed])
    assert saga.is_completing
