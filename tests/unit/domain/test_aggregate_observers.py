"""A session observes an aggregate, so that it can reject the commit after a broken rule."""

from pragmatic_ddd.domain import AggregateRoot, MessageCode
from pragmatic_ddd.domain.pending import observe_collection


class Order(AggregateRoot, name="shop.order"):
    id: str


def test_the_observer_is_notified_before_each_broken_rule_is_recorded() -> None:
    order = Order(id="o1")
    counts = []
    observe_collection(order, lambda observed: counts.append(len(observed.broken_rules)))

    order.add_broken_rule(MessageCode("shop.order.empty", "the order has no lines"))
    order.add_broken_rule(MessageCode("shop.order.late", "the order is too late"))

    assert counts == [0, 1]
