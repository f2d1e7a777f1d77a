"""An async or generator function is never mistaken for one that has run."""

import asyncio
import functools
import types
from concurrent.futures import Future

import pytest

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.commits.registered_work import Registration
from pragmatic_ddd.application.events import SubscriberRegistry
from pragmatic_ddd.application.gateways import (
    ExternalCall,
    IdempotentWriteGateway,
    QueryGateway,
    WriteGateway,
)
from pragmatic_ddd.application.inputs.arguments import check_port
from pragmatic_ddd.application.queries import ProjectorRegistry
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem, TrackedList
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import IBroadcastMessenger
from pragmatic_ddd_local import InMemoryBroadcastMessenger, InMemoryTransactionOperations
from pragmatic_ddd_orjson import EventTypeRegistry

FULL = MessageCode("cart.full", "The cart is full")


class Cart(AggregateRoot, name="test.cart"):
    pass


class Filled(DomainEvent, name="test.filled", version=2):
    pass


async def coroutine(*_):
    return False


def generator(*_):
    yield False


async def async_generator(*_):
    yield False


class AsyncCallable:
    async def __call__(self, *_):
        return False


DECLARED = [coroutine, generator, async_generator, functools.partial(AsyncCallable())]
WRAPPED = [lambda *_: coroutine(), lambda *_: generator()]


def external(call, convert_back=lambda _: None):
    return ExternalCall(
        system="bank", operation="pay", convert=str, call=call, convert_back=convert_back
    )


def build_deferred(factory):
    cart = Cart(id="1")
    cart.collect_event_later(factory)
    cart.triggered_events.drain()


CALLS = {
    "check": lambda f: EntityRule(RuleItem(FULL, f)).check(1),
    "change": lambda f: EntityRule(RuleItem(FULL, change=f)).check(1, 2),
    "when": lambda f: EntityRule(RuleItem(FULL, bool, when=f)).check(1),
    "active": lambda f: EntityRule(RuleItem(FULL, bool), active=f).check(1),
    "old_of": lambda f: EntityRule(RuleItem(FULL, change=max), old_of=f).check(1),
    "key": lambda f: TrackedList([1], key=f),
    "deferred event": build_deferred,
    "logic": lambda f: Registration(
        aggregate=Cart(id="1"), rule=None, repository=None, logic=f
    ).change(),
    "transaction": lambda f: InMemoryTransactionOperations().execute(f),
    "find": lambda f: IdempotentWriteGateway(external(str), find=f).write(1),
    "call": lambda f: WriteGateway(external(lambda _: f())).write(1),
}
REGISTRATIONS = {
    "condition": lambda f: SubscriberRegistry().register_subscriber("a", Filled, str, condition=f),
    "broadcast": lambda f: InMemoryBroadcastMessenger().subscribe("carts", f),
    "upcaster": lambda f: EventTypeRegistry(Filled).register_upcaster(Filled, 1, f),
    "hook": lambda f: type("Hooked", (Cart,), {"trigger_data_sync_hook": staticmethod(f)}),
}


@pytest.mark.parametrize("function", DECLARED + WRAPPED)
@pytest.mark.parametrize("role", CALLS)
def test_a_function_whose_body_does_not_run_is_rejected(role, function):
    with pytest.raises(TypeError, match="must be a synchronous function"):
        CALLS[role](function)


@pytest.mark.parametrize("function", DECLARED)
@pytest.mark.parametrize("role", REGISTRATIONS)
def test_it_is_rejected_when_it_is_registered(role, function):
    error = SubscriptionError if role == "condition" else TypeError
    with pytest.raises(error, match="must be a synchronous function"):
        REGISTRATIONS[role](function)


def test_a_condition_must_be_callable():
    with pytest.raises(SubscriptionError, match="must be a function, got str"):
        REGISTRATIONS["condition"]("paid")


@pytest.mark.parametrize("rule", [lambda _: Future(), lambda n: (limit > n for limit in [0])])
def test_a_result_that_is_always_true_does_not_satisfy_a_rule(rule):
    with pytest.raises(TypeError, match="must return a bool"):
        CALLS["check"](rule)


def test_a_synchronous_wrapper_of_an_async_function_is_accepted():
    @functools.wraps(coroutine)
    def wrapper(_):
        return int(asyncio.run(coroutine()))

    assert not CALLS["check"](wrapper).is_satisfied


def test_lazy_results_that_the_caller_iterates_are_accepted():
    assert list(CALLS["transaction"](lambda: (letter for letter in "ab"))) == ["a", "b"]
    assert QueryGateway(external(generator, list)).query(1) == [False]


def test_an_async_function_that_the_caller_can_await_only_warns():
    with pytest.warns(RuntimeWarning, match="projector should be a synchronous function"):
        ProjectorRegistry().register(int, bool, coroutine)
    with pytest.warns(RuntimeWarning, match="call should be a synchronous function"):
        gateway = QueryGateway(external(coroutine, lambda result: result))

    assert asyncio.run(gateway.query(1)) is False


@pytest.mark.parametrize(
    "messenger",
    [type("Messenger", (), {"send": coroutine})(), types.SimpleNamespace(send=coroutine)],
)
def test_a_port_implemented_with_async_methods_is_rejected(messenger):
    with pytest.raises(TypeError, match=r"messenger\.send must be a synchronous function"):
        check_port("messenger", messenger, IBroadcastMessenger)
