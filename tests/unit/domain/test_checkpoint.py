"""A checkpoint undoes only what happened after it was taken."""

from pragmatic_ddd.domain import AggregateRoot, MessageCode
from pragmatic_ddd.domain.checkpoint import Checkpoint


class Order(AggregateRoot, name="shop.order"):
    id: str


def test_restoring_keeps_the_rules_that_were_broken_earlier() -> None:
    order = Order(id="1")
    order.add_broken_rule(MessageCode("order.empty", "has no lines"))
    (earlier,) = order.broken_rules
    checkpoint = Checkpoint(order)
    order.add_broken_rule(MessageCode("order.unpaid", "is not paid"))

    checkpoint.restore()

    assert order.broken_rules == (earlier,)
