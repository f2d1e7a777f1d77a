"""Rules and events of the example's order aggregate."""

import datetime as dt
from collections.abc import Callable

import attrs
import pytest

from examples.checkout.orders.domain import (
    CurrencyMismatchError,
    Money,
    Order,
    OrderedItem,
    OrderStatusError,
)
from examples.checkout.orders.domain.order import MOST_PIECES
from pragmatic_ddd.errors import BrokenRuleAggregateError

TEACUP = OrderedItem(sku="teacup", quantity=2, unit_price=Money.of("12.50 EUR"))
SAUCER = OrderedItem(sku="saucer", quantity=1, unit_price=Money.of("4.00 EUR"))
DOLLAR_SAUCER = attrs.evolve(SAUCER, unit_price=Money.of("4.50 USD"))


def an_order() -> Order:
    return Order.place("order-1", "ann", [TEACUP])


def events_of(order: Order) -> list[str]:
    events = order.triggered_events.snapshot()
    return [event.event_type.removeprefix("shop.order.") for event in events]


def test_each_change_collects_an_event() -> None:
    order = an_order()
    order.add_line(SAUCER)
    order.submit("home", dt.timedelta(hours=1))
    order.ship("1Z")

    assert events_of(order) == ["placed", "line-added", "submitted", "shipped"]
    assert str(order.total) == "29.00 EUR"


ACTIONS: dict[str, Callable[[Order], None]] = {
    "submit": lambda order: order.submit("home", dt.timedelta(hours=1)),
    "ship": lambda order: order.ship("1Z"),
    "cancel": lambda order: order.cancel("no more"),
    "abort": lambda order: order.abort("unpaid"),
    "add": lambda order: order.add_line(SAUCER),
}


@pytest.mark.parametrize(
    ("before", "asked", "code"),
    [
        ("submit", ["submit", "add", "cancel"], "shop.order.already-submitted"),
        ("", ["ship", "abort"], "shop.order.not-submitted"),
        ("submit ship", list(ACTIONS), "shop.order.already-shipped"),
        ("cancel", list(ACTIONS), "shop.order.already-cancelled"),
    ],
)
def test_rejected_operation_leaves_the_order_unchanged(
    before: str, asked: list[str], code: str
) -> None:
    order = an_order()
    for step in before.split():
        ACTIONS[step](order)
    was = order.status, list(order.lines), events_of(order)

    for step in asked:
        with pytest.raises(OrderStatusError) as caught:
            ACTIONS[step](order)
        assert caught.value.code == code

    assert (order.status, order.lines, events_of(order)) == was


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


def test_money_rejects_fractional_cents_and_mixed_currencies() -> None:
    with pytest.raises(ValueError, match="whole number of cents"):
        Money.of("0.005 EUR")
    with pytest.raises(CurrencyMismatchError, match="cannot add USD to EUR"):
        Money.of("1 EUR") + Money.of("1 USD")
