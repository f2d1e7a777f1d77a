"""Registration of subscribers, and their dependency graph."""

import functools
from typing import Any

import pytest

from pragmatic_ddd.application.events import SubscriberOrderManager, SubscriberRegistry
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import Delivery


class OrderEvent(DomainEvent):
    pass


class OrderPaid(OrderEvent, name="shop.order.paid"):
    pass


class OrderShipped(OrderEvent, name="shop.order.shipped"):
    pass


def ignore(_: DomainEvent) -> None: ...


async def await_it(_: DomainEvent) -> None: ...


class Asynchronous:
    async def __call__(self, _: DomainEvent) -> None: ...


def test_subscribers_are_listed_by_event_in_order() -> None:
    registry = SubscriberRegistry()
    registry.register_subscriber("b", OrderPaid, ignore, delivery=Delivery.DELAYED)
    registry.register_subscriber("a", OrderPaid, ignore, depends_on=["b"])
    registry.register_subscriber("a", OrderShipped, ignore)

    listed = {
        name: [subscriber.code for subscriber in found]
        for name, found in registry.subscribers().items()
    }
    assert listed == {"shop.order.paid": ["b", "a"], "shop.order.shipped": ["a"]}
    assert registry.dependencies() == {"shop.order.paid": (("b", "a"),), "shop.order.shipped": ()}
    assert registry.one("shop.order.paid", "b").delivery is Delivery.DELAYED
    assert registry.followers("shop.order.paid", "b") == {"a"}


def test_an_event_without_subscribers_has_none() -> None:
    registry = SubscriberRegistry()

    assert registry.of("shop.order.paid") == {}
    with pytest.raises(SubscriptionError, match="no subscriber 'a'"):
        registry.one("shop.order.paid", "a")


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("", OrderPaid, ignore), "code"),
        ((5, OrderPaid, ignore), "code"),
        (("a\n", OrderPaid, ignore), "code"),
        (("a", OrderEvent, ignore), "no name"),
        (("a", str, ignore), "expected a DomainEvent subclass"),
        (("a", "shop.order.paid", ignore), "expected a DomainEvent subclass"),
        (("a", OrderPaid, None), "must be callable"),
        (("a", OrderPaid, await_it), "await"),
        (("a", OrderPaid, functools.partial(await_it)), "await"),
        (("a", OrderPaid, Asynchronous()), "await"),
    ],
)
def test_an_invalid_subscriber_is_rejected(arguments: tuple[Any, Any, Any], reason: str) -> None:
    registry = SubscriberRegistry()

    with pytest.raises(SubscriptionError, match=reason):
        registry.register_subscriber(*arguments)

    assert registry.subscribers() == {}


def test_depends_on_rejects_a_string() -> None:
    with pytest.raises(SubscriptionError, match="sequence"):
        SubscriberRegistry().register_subscriber("a", OrderPaid, ignore, depends_on="bc")


def test_a_rejected_subscriber_leaves_the_registry_unchanged() -> None:
    registry = SubscriberRegistry()

    with pytest.raises(SubscriptionError):
        registry.register_subscriber("a", OrderPaid, ignore, depends_on=["a"])

    assert registry.subscribers() == {}
    assert registry.dependencies() == {}


def test_a_closed_registry_rejects_new_subscribers() -> None:
    registry = SubscriberRegistry()
    registry.close()

    with pytest.raises(SubscriptionError, match="started"):
        registry.register_subscriber("a", OrderPaid, ignore)


def test_a_missing_predecessor_keeps_the_registry_open() -> None:
    registry = SubscriberRegistry()
    registry.register_subscriber("b", OrderPaid, ignore, depends_on=["a"])

    with pytest.raises(SubscriptionError, match=r"'b' of shop\.order\.paid depends on 'a'"):
        registry.close()

    registry.register_subscriber("a", OrderPaid, ignore)
    registry.close()


def an_order(**depends_on: list[str]) -> SubscriberOrderManager:
    order = SubscriberOrderManager("shop.order.paid")
    for code, predecessors in depends_on.items():
        order.add(code, predecessors)
    return order


def test_roots_are_the_subscribers_without_dependencies() -> None:
    assert an_order(c=["a"], b=[], a=[]).roots() == ["b", "a"]


def test_successors_and_predecessors_are_direct() -> None:
    order = an_order(a=[], b=["a"], c=["b", "a"])

    assert order.successors("a") == ["b", "c"]
    assert order.predecessors("c") == ("b", "a")
    assert order.edges() == [("a", "b"), ("b", "c"), ("a", "c")]


def test_followers_are_the_transitive_dependents() -> None:
    order = an_order(a=[], b=["a"], c=["b"], d=["c", "a"], e=[])

    assert order.followers("a") == {"b", "c", "d"}
    assert order.followers("e") == set()


def test_a_dependency_may_be_named_twice_and_added_later() -> None:
    order = an_order(b=["a", "a"])
    assert order.missing() == [("a", "b")]

    order.add("a", [])

    assert order.missing() == []
    assert order.edges() == [("a", "b")]


@pytest.mark.parametrize(
    ("registered", "code", "depends_on"),
    [
        ({}, "a", ["a"]),
        ({"a": ["b"]}, "b", ["a"]),
        ({"a": ["c"], "b": ["a"]}, "c", ["b"]),
        ({"a": ["b"], "b": ["c"], "c": ["d"], "x": []}, "d", ["x", "a"]),
    ],
)
def test_a_subscriber_that_would_create_a_cycle_is_rejected(
    registered: dict[str, list[str]], code: str, depends_on: list[str]
) -> None:
    order = an_order(**registered)

    with pytest.raises(SubscriptionError, match="dependency cycle") as refusal:
        order.add(code, depends_on)

    assert f"{code} after" in str(refusal.value)
    order.add(code, [])


def test_a_diamond_is_not_a_cycle() -> None:
    order = an_order(end=["left", "right"], left=["start"], right=["start"], start=[])

    assert order.roots() == ["start"]


def test_a_duplicate_code_is_rejected() -> None:
    order = an_order(a=[])

    with pytest.raises(SubscriptionError, match="already"):
        order.add("a", ["b"])

    assert order.predecessors("a") == ()
