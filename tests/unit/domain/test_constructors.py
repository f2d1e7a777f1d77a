"""Entities that are written as ordinary Python classes."""

import dataclasses
import datetime as dt
import inspect
import itertools
import types

import attr
import attrs
import pytest

from pragmatic_ddd.application.application_service import ApplicationService
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.domain import AggregateRoot, DomainEvent, Entity, Job, Saga

each_base = pytest.mark.parametrize("base", [Entity, AggregateRoot, Saga])


@each_base
@pytest.mark.parametrize("slots", [False, True])
def test_a_dataclass_keeps_its_features(base, slots):
    @dataclasses.dataclass(slots=slots)
    class Line(base):
        id: str
        created_at: dt.datetime
        price: int
        discount: dataclasses.InitVar[int] = 0
        tags: list[str] = dataclasses.field(default_factory=list, compare=False)
        total: int = dataclasses.field(init=False)
        _: dataclasses.KW_ONLY
        _secret: bool = dataclasses.field(default=False, repr=False)

        def __post_init__(self, discount):
            self.total = self.price - discount

    line = Line("a", None, 10, 3)
    line.tags.append("gift")

    assert (line.total, line._secret) == (7, False)
    assert Line("a", None, 10).tags == []
    assert line == Line("a", None, price=10, discount=3, _secret=False)
    assert dataclasses.replace(line, price=5, discount=1).total == 4
    assert "secret" not in repr(line)
    with pytest.raises(TypeError, match="takes 5 positional arguments, got 6"):
        Line("a", None, 10, 3, [], 1)
    with pytest.raises(TypeError, match="multiple values for argument 'id'"):
        Line("a", id="b")
    with pytest.raises(TypeError, match="unexpected keyword argument 'total'"):
        Line("a", None, 10, total=3)


def test_a_dataclass_inherits_from_a_plain_dataclass():
    @dataclasses.dataclass
    class Noted:
        notes: list[str] = dataclasses.field(default_factory=list)

    @dataclasses.dataclass
    class Order(Noted, AggregateRoot):
        status: str = "open"

    assert vars(Order(id=1)) == {"notes": [], "id": 1, "version": 0, "status": "open"}
    assert Order(["fragile"], "paid", id=1).notes == ["fragile"]


def test_a_dataclass_that_was_written_for_attrs_keeps_working():
    @dataclasses.dataclass
    class Order(AggregateRoot):
        calls: int = 0
        customer: str

        def __post_init__(self):
            self.calls += 1

        def __attrs_post_init__(self):
            self.__post_init__()

    assert Order(id=1, version=3, customer="ann").calls == 1


@each_base
def test_each_instance_has_its_own_copy_of_a_default(base):
    class Cart(base):
        groups: dict[str, list[str]] = {"gifts": []}  # noqa: RUF012
        codes: set[str] = attrs.field(default=set())
        rates: object = types.MappingProxyType({})

    first = Cart(id=1)
    first.groups["gifts"].append("cup")
    first.codes.add("half")

    assert (Cart(id=2).groups, Cart(id=2).codes) == ({"gifts": []}, set())
    assert list(inspect.signature(Cart).parameters)[-3:] == ["groups", "codes", "rates"]


@each_base
@pytest.mark.parametrize("super_arguments", [None, (), ("a",)])
def test_a_custom_constructor_gets_the_defaults_and_is_inherited(base, super_arguments):
    numbers = itertools.count(1)

    class Order(base):
        id: str = attrs.field(factory=lambda: pytest.fail("the constructor sets the id"))
        skus: list[str] = []  # noqa: RUF012
        number: int = attrs.field(factory=numbers.__next__)

        def __init__(self, reference, sku):
            if super_arguments is not None:
                super().__init__(*super_arguments)
            self.id = reference
            self.skus.append(sku)

    class RushOrder(Order):
        pass

    for number, order in enumerate([Order("a", "cup"), RushOrder("a", sku="cup")], 1):
        assert (order.id, order.skus, order.number) == ("a", ["cup"], number)
        assert base is Entity or order.is_new
    assert RushOrder(id="b", skus=["pot"]).skus == ["pot"]


def test_positional_arguments_of_an_event_are_named_as_the_mistake():
    class SendReceipt(Job, name="shop.send-receipt"):
        order_id: int

    with pytest.raises(TypeError, match=r"only keyword .* SendReceipt\(order_id=\.\.\.\)"):
        SendReceipt(7)
    assert "order_id" in inspect.signature(SendReceipt).parameters


def test_an_event_with_its_own_constructor_takes_positional_arguments():
    class Paid(DomainEvent, name="shop.paid"):
        def __init__(self, order_id):
            self.__attrs_init__(aggregate_id=order_id)

    assert Paid(7).aggregate_id == "7"


def test_an_event_converts_dataclass_fields():
    class Paid(DomainEvent, name="shop.paid"):
        codes: list[str] = dataclasses.field(default_factory=list)

    assert Paid(aggregate_id=1).codes == []


class Checked:
    def __post_init__(self):
        raise ValueError("checked")


@pytest.mark.parametrize("base", [DomainEvent, Job])
def test_an_event_rejects_a_post_init_that_would_not_run(base):
    with pytest.raises(TypeError, match="rename it to __attrs_post_init__"):
        type("Paid", (base,), {"__post_init__": Checked.__post_init__})
    with pytest.raises(TypeError, match="or call it from that method"):
        type("Paid", (Checked, base), {})


def test_an_event_can_call_its_post_init_itself():
    class Paid(Checked, DomainEvent, name="shop.paid"):
        def __attrs_post_init__(self):
            self.__post_init__()

    class Shipped(Checked, DomainEvent, name="shop.shipped"):
        def __init__(self, aggregate_id):
            self.__attrs_init__(aggregate_id=aggregate_id)
            self.__post_init__()

    class PaidLate(Paid, name="shop.paid-late"):
        def __attrs_post_init__(self):
            super().__attrs_post_init__()

    for event_class in (Paid, Shipped, PaidLate):
        with pytest.raises(ValueError, match="checked"):
            event_class(aggregate_id=1)


@each_base
@pytest.mark.parametrize(
    "decorator",
    [
        attrs.define,
        attrs.define(slots=False, eq=False, kw_only=True),
        attrs.frozen,
        attrs.frozen(slots=False),
        attr.s,
        attr.s(auto_attribs=True, slots=True),
    ],
)
def test_an_attrs_decorator_on_an_entity_is_rejected(base, decorator):
    class Order(base):
        id: str
        note: str | None = None
        total: int
        lines: list[str] = attrs.Factory(list)

    with pytest.raises(TypeError, match="Order is already an attrs class: remove its"):
        decorator(Order)


@each_base
def test_an_entity_can_inherit_from_an_attrs_class_with_a_hook(base):
    seen = []

    @attrs.define(slots=False, kw_only=True)
    class Noted:
        note: str = "none"

        @classmethod
        def __attrs_init_subclass__(cls):
            seen.append(cls)

    class Order(base, Noted):
        id: str

    assert (Order(id="1").note, seen) == ("none", [Order])


def test_an_application_service_keeps_its_dependencies():
    class Plain(ApplicationService):
        def __init__(self, commands, prices):
            super().__init__(commands)
            self.prices = prices

    @attrs.frozen
    class Frozen(ApplicationService):
        prices: tuple

        def __init__(self, commands, prices):
            super().__init__(commands)
            object.__setattr__(self, "prices", prices)

    @dataclasses.dataclass
    class Data(ApplicationService):
        commands: CommandExecutor
        prices: tuple

    commands = CommandExecutor(lambda: None)

    for service in (Plain, Frozen, Data):
        assert service(commands, (3,)).prices == (3,)
    assert len({Plain(commands, ()), Plain(commands, ())}) == 1


def test_a_subclass_with_a_mixin_or_a_hook_keeps_its_generated_constructor():
    class Order(AggregateRoot):
        def __init__(self, **fields):
            self.__attrs_init__(**fields)

    class Tagged(Entity):
        tag: str = ""

    class TaggedOrder(Order, Tagged):
        pass

    class CheckedOrder(Order):
        def __attrs_post_init__(self):
            self.is_checked = True

    assert TaggedOrder(id=1, tag="gift").tag == "gift"
    assert CheckedOrder(id=1).is_checked


def test_a_subclass_does_not_inherit_a_constructor_that_only_forwards_its_arguments():
    class Order(AggregateRoot):
        total: int = 0

        def __init__(self, **fields):
            super().__init__(**fields)

    class RushOrder(Order):
        pass

    assert RushOrder(id=1, total=5).total == 5


def test_a_custom_constructor_may_omit_a_field_that_rejects_its_own_default():
    class Order(AggregateRoot):
        total: int = attrs.field(default=None, converter=int)

        def __init__(self, number):
            self.id = number

    assert vars(Order(1)).keys() & {"id", "total"} == {"id"}
