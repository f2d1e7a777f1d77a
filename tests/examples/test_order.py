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
    OrderOperations,
    OrderRules,
)
from examples.checkout.orders.domain.order_rules import MOST_PIECES, RULES_OF
from pragmatic_ddd.domain import MessageCode
from pragmatic_ddd.errors import BrokenRuleAggregateError, BrokenRuleError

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
    ("before", "asked", "message"),
    [
        ("submit", ["submit", "add", "cancel", "close"], OrderRules.ALREADY_SUBMITTED),
        ("", ["ship", "abort"], OrderRules.NOT_SUBMITTED),
        ("submit ship", list(ACTIONS), OrderRules.ALREADY_SHIPPED),
        ("cancel", list(ACTIONS), OrderRules.ALREADY_CANCELLED),
        ("close", list(ACTIONS), OrderRules.ALREADY_CANCELLED),
    ],
)
def test_rejected_operation_leaves_the_order_unchanged(
    before: str, asked: list[str], message: MessageCode
) -> None:
    order = an_order()
    for step in before.split():
        ACTIONS[step](order)
    was = order.status, list(order.lines), events_of(order), list(order.triggered_operations)

    for step in asked:
        with pytest.raises(BrokenRuleError) as caught:
            ACTIONS[step](order)
        assert caught.value.code == message.code

    assert (order.status, order.lines, events_of(order), list(order.triggered_operations)) == was


def test_order_needs_at_least_one_line() -> None:
    with pytest.raises(BrokenRuleAggregateError, match="no-lines"):
        Order.place("order-1", "ann", [])


def test_all_broken_line_rules_are_reported() -> None:
    too_many = attrs.evolve(TEACUP, quantity=MOST_PIECES)

    with pytest.raises(BrokenRuleAggregateError) as caught:
        Order.place("order-1", "ann", [too_many, DOLLAR_SAUCER])

    assert [(error.code, error.parameters) for error in caught.value] == [
        ("shop.order.too-many-pieces", {"pieces": MOST_PIECES + 1}),
        ("shop.order.mixed-currencies", {}),
    ]


def test_every_message_and_operation_has_a_rule() -> None:
    of_operations = {item.message for rules in RULES_OF.values() for item in rules}
    of_invariants = {OrderRules.NO_LINES, OrderRules.TOO_MANY_PIECES, OrderRules.MIXED_CURRENCIES}

    assert of_operations | of_invariants == set(OrderRules.messages())
    assert {OrderOperations.PLACE, *RULES_OF} == set(OrderOperations.operations())


def test_all_events_are_registered() -> None:
    assert set(OrderEvent.__subclasses__()) == set(EVENTS)


def test_money_rejects_fractional_cents_and_mixed_currencies() -> None:
    with pytest.raises(ValueError, match="whole number of cents"):
        Money.of("0.005 EUR")
    with pytest.raises(CurrencyMismatchError, match="cannot add USD to EUR"):
        Money.of("1 EUR") + Money.of("1 USD")
