"""A collected event does not change, and copies of an aggregate share no pending state."""

import collections
import copy
import dataclasses
import pickle
import threading

import attrs
import pytest

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.unit_of_work import ChangeSet
from pragmatic_ddd.domain import MessageCode
from pragmatic_ddd.errors import ForeignEventError
from pragmatic_ddd_local import InMemoryRepository, InMemoryTransactionOperations


class Noted(DomainEvent, name="test.noted"):
    value: object = None


class Cart(AggregateRoot, name="test.cart"):
    pass


@attrs.frozen
class Box:
    content: object


@dataclasses.dataclass(unsafe_hash=True)
class Line:
    quantity: object


def collected(event):
    cart = Cart(id="1")
    cart.collect_event(event)
    return cart.triggered_events.drain()[0]


@pytest.mark.parametrize(
    "wrap", [lambda v: v, lambda v: [v], lambda v: (1, v), lambda v: {"k": v}, Box, Line]
)
@pytest.mark.parametrize("kind", [list, set, dict.fromkeys, bytearray, collections.deque])
def test_changing_a_value_does_not_change_the_collected_event(wrap, kind):
    items = kind([1, 2])
    original = Noted(aggregate_id="1", value=wrap(items))
    event = collected(original)
    items.clear()

    assert event == attrs.evolve(original, value=wrap(kind([1, 2])))


def test_a_mutable_object_is_copied_even_if_it_is_hashable():
    line = Line(1)
    event = collected(Noted(aggregate_id="1", value=frozenset({line})))
    line.quantity = 2

    assert event.value == {Line(1)}


@pytest.mark.parametrize("kind", [type("Items", (list,), {}), collections.deque])
def test_entities_in_any_collection_remain_references(kind):
    cart = Cart(id="2")
    event = collected(Noted(aggregate_id="1", value=kind([cart])))

    assert type(event.value) is kind
    assert event.value[0] is cart


def test_a_value_that_rejects_copying_is_kept():
    class Shared(dict):
        def __reduce_ex__(self, _):
            raise pickle.PicklingError

    event = Noted(aggregate_id="1", value=Shared())

    assert collected(event) is event


def test_a_deferred_event_is_fixed_when_it_is_built():
    cart, items = Cart(id="1"), [1]
    cart.collect_event_later(lambda: Noted(aggregate_id="1", value=items))
    items.append(2)
    [event] = cart.triggered_events.drain()
    items.clear()

    assert event.value == [1, 2]


@pytest.mark.parametrize(
    "value",
    ["text", (Box(1),), Cart(id="2"), threading.Event(), collections.deque([threading.Lock()])],
)
def test_immutable_values_and_references_are_not_copied(value):
    event = Noted(aggregate_id="1", value=value)

    assert collected(event) is event


def test_a_cyclic_value_is_left_for_the_serializer_to_reject():
    items = []
    items += [items, items]

    assert collected(Noted(aggregate_id="1", value=items)).value is items


@pytest.mark.parametrize(
    ("duplicate", "inherited"),
    [
        (copy.copy, 1),
        (copy.deepcopy, 1),
        (lambda cart: pickle.loads(pickle.dumps(cart)), 1),
        (attrs.evolve, 0),
    ],
)
def test_a_copy_of_an_aggregate_shares_no_pending_state(duplicate, inherited):
    def change(cart):
        cart.record_operation("note")
        cart.collect_event(Noted(aggregate_id="1"))
        cart.add_broken_rule(MessageCode("cart.full", "The cart is full"))

    def counts(cart):
        return len(cart.triggered_events), len(cart.triggered_operations), len(cart.broken_rules)

    original = Cart(id="1")
    change(original)
    other = duplicate(original)
    change(other)

    assert counts(original) == (1, 1, 1)
    assert counts(other) == (inherited + 1,) * 3


def test_a_copy_with_a_new_id_cannot_save_the_events_of_its_original():
    original = Cart(id="1")
    original.collect_event_later(lambda: Noted(aggregate_id=original.id))
    other = copy.copy(original)
    other.id = "2"
    changes = ChangeSet({Cart: InMemoryRepository(Cart, InMemoryTransactionOperations())})
    changes.add(other)
    changes.run()

    with pytest.raises(ForeignEventError):
        list(changes.save())
    assert len(original.triggered_events) == 1


@pytest.mark.parametrize("state", ["1", ("1",), ("1", 0)])
def test_a_mixin_may_define_its_own_pickle_state(state):
    class Compact:
        def __getstate__(self):
            return state

        def __setstate__(self, given):
            self.id = given[0]

    class CompactCart(Cart, Compact):
        pass

    assert copy.copy(CompactCart(id="1")).id == "1"
