"""The business rules for orders. Search this file for the code shown in an error.

OrderRules    error codes and messages, including those of the order's invariants
RULES_OF      preconditions for each operation; only the first broken rule is reported
"""

from collections.abc import Mapping

from examples.checkout.orders.domain.order_operations import OrderOperations
from examples.checkout.orders.domain.order_status import OrderStatus
from pragmatic_ddd.domain import (
    BrokenRuleRegistry,
    EntityOperation,
    EntityRule,
    MessageCode,
    RuleItem,
)

MOST_PIECES = 100


class OrderRules(BrokenRuleRegistry):
    NO_LINES = MessageCode("shop.order.no-lines", "an order must have at least one line")
    TOO_MANY_PIECES = MessageCode(
        "shop.order.too-many-pieces",
        f"an order may have at most {MOST_PIECES} units, got {{pieces}}",
    )
    MIXED_CURRENCIES = MessageCode("shop.order.mixed-currencies", "an order must use one currency")
    ALREADY_SUBMITTED = MessageCode(
        "shop.order.already-submitted", "the order is already submitted"
    )
    NOT_SUBMITTED = MessageCode("shop.order.not-submitted", "an order must be submitted first")
    ALREADY_SHIPPED = MessageCode("shop.order.already-shipped", "a shipped order cannot be changed")
    ALREADY_CANCELLED = MessageCode(
        "shop.order.already-cancelled", "a cancelled order cannot be changed"
    )


_NOT_SHIPPED = RuleItem[OrderStatus](
    OrderRules.ALREADY_SHIPPED, lambda status: status is not OrderStatus.SHIPPED
)
_NOT_CANCELLED = RuleItem[OrderStatus](
    OrderRules.ALREADY_CANCELLED, lambda status: status is not OrderStatus.CANCELLED
)
_NOT_SUBMITTED = RuleItem[OrderStatus](
    OrderRules.ALREADY_SUBMITTED, lambda status: status is not OrderStatus.SUBMITTED
)
_SUBMITTED = RuleItem[OrderStatus](
    OrderRules.NOT_SUBMITTED, lambda status: status is OrderStatus.SUBMITTED
)

_OPEN = EntityRule(_NOT_SHIPPED, _NOT_CANCELLED, fail_fast=True)

RULES_OF: Mapping[EntityOperation, EntityRule[OrderStatus]] = {
    OrderOperations.ADD_LINE: _OPEN.add(_NOT_SUBMITTED),
    OrderOperations.SUBMIT: _OPEN.add(_NOT_SUBMITTED),
    OrderOperations.SHIP: _OPEN.add(_SUBMITTED),
    OrderOperations.ABORT: _OPEN.add(_SUBMITTED),
    OrderOperations.CANCEL: _OPEN.add(_NOT_SUBMITTED),
    OrderOperations.CLOSE_ACCOUNT: _OPEN.add(_NOT_SUBMITTED),
}
