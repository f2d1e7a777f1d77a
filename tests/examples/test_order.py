"""Rules, operations and events of the example's order aggregate."""

import datetime as dt
from collections.abc import Callable

import attrs
import pytest

from examples.checkout.orders.domain import (
    EVENTS,
    CurrencyMismatchError,
    Money,
    Order,
    OrderedItem,
    OrderEvent,
    OrderStatusError,
)
from examples.checkout.orders.domain.order import MOST_PIECES
from pragmatic_ddd.errors import BrokenRuleAggregateError

TEACUP = OrderedItem(sku="teacup", quantity=2, unit_price=Money.of("12.50 EUR"))
SAUCER = OrderedItem(sku="saucer", quantity=1, unit_price=Money.of("4.00 EUR"))
DOLLAR_SAUCER = attrs.evolve(SAUCER, unit_price=Money.of("4.50 USD"))


def an_order() -> Order:
    return Order.place("order-1", "ann", [TEACUP])


def events_of(order: Order) -> list[tuple[str, str | None]]:
    """Return the type and operation code of each pending event."""
    return [
        (
            event.event_type.removeprefix("shop.order."),
            event.operation_code and event.operation_code.removeprefix("shop.order."),
        )
        for event in order.triggered_events.snapshot()
    ]


def test_events_record_their_operation() -> None:
    order = an_order()
    order.add_line(SAUCER)
    order.submit("home", dt.timedelta(hours=1))
    order.ship("1Z")

    assert events_of(order) == [
        ("placed", "place"),
        ("line-added", "add-line"),
        ("submitted", "submit"),
        ("shipped", "ship"),
    ]
    assert str(order.total) == "29.00 EUR"


def test_cancellation_records_its_cause() -> None:
    by_customer, with_account = an_order(), an_order()
    by_customer.cancel("no more")
    with_account.cancel_with_account()

    assert events_of(by_customer)[-1] == ("cancelled", "cancel")
    assert events_of(with_account)[-1] == ("cancelled", "close-account")


ACTIONS: dict[str, Callable[[Order], None]] = {
    "submit": lambda order: order.submit("home", dt.timedelta(hours=1)),
    "ship": lambda order: order.ship("1Z"),
    "cancel": lambda order: order.cancel("no more"),
    "abort": lambda order: order.abort("unpaid"),
    "close": lambda order: order.cancel_with_account(),
    "add": lambda order: order.add_line(SAUCER),
}


@pytest.mark.parametrize(
    ("before", "asked", "code"),
    [
        ("submit", ["submit", "add", "cancel", "close"], "shop.order.already-submitted"),
        ("", ["ship", "abort"], "shop.order.not-submitted"),
        ("submit ship", list(ACTIONS), "shop.order.already-shipped"),
        ("cancel", list(ACTIONS), "shop.order.already-cancelled"),
        ("close", list(ACTIONS), "shop.order.already-cancelled"),
    ],
)
def test_rejected_operation_leaves_the_order_unchanged(
    before: str, asked: list[str], code: str
) -> None:
    order = an_order()
    for step in before.split():
        ACTIONS[step](order)
    was = order.status, list(order.lines), events_of(order), list(order.triggered_operations)

    for step in asked:
        with pytest.raises(OrderStatusError) as caught:
            ACTIONS[step](order)
        assert caught.value.code == code

    assert (order.status, order.lines, events_of(order), list(order.triggered_operations)) == was


def test_order_needs_at_least_one_line() -> None:
    with pytest.raises(BrokenRuleAggregateError, match="has_lines"):
        Order.place("order-1", "ann", [])


def test_all_broken_line_rules_are_reported() -> None:
    too_many = attrs.evolve(TEACUP, quantity=MOST_PIECES)

    with pytest.raises(BrokenRuleAggregateError) as caught:
        Order.place("order-1", "ann", [too_many, DOLLAR_SAUCER])

    assert [(error.code, error.parameters) for error in caught.value] == [
        ("is_within_limit", {"pieces": MOST_PIECES + 1}),
        ("has_one_currency", {}),
    ]


def test_all_events_are_registered() -> None:
    assert set(OrderEvent.__subclasses__()) == set(EVENTS)


def test_money_rejects_fractional_cents_and_mixed_currencies() -> None:
    with pytest.raises(ValueError, match="whole number of cents"):
        Money.of("0.005 EUR")
    with pytest.raises(CurrencyMismatchError, match="cannot add USD to EUR"):
        Money.of("1 EUR") + Money.of("1 USD")
