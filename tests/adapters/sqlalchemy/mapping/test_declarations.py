"""What ``map_aggregate`` accepts, and its error for each thing that it cannot store."""

import collections
import dataclasses
import datetime as dt
import re
import typing
import uuid
from decimal import Decimal

import attrs
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainError, Entity, check_invariants, invariant
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType, map_aggregate
from pragmatic_ddd_sqlalchemy.column_types import ExactDecimalType, UtcInstantType
from tests.adapters.sqlalchemy.mapping.tours import (
    Contact,
    Currency,
    Money,
    Offer,
    Seats,
    Tour,
    TourId,
)


@attrs.define
class Mutable:
    size: int


@attrs.frozen
class Derived:
    size: int = attrs.field(init=False)


class Point(pydantic.BaseModel, frozen=True):
    x: int = pydantic.Field(alias="east")
    y: int


class Sku(str):
    __slots__ = ()


class Line(Entity):
    pass


class Gift(Entity):
    pass


def root_with(**fields):
    return type("Order", (AggregateRoot,), {"__annotations__": fields}, name="mapping.order")


def table(name, metadata, **types):
    columns = [
        sa.Column(key, column_type, primary_key=key == "id", nullable=False)
        for key, column_type in {"id": sa.Integer, **types}.items()
    ]
    return sa.Table(name, metadata, *columns)


def orders_with(**types):
    return table("orders", sa.MetaData(), version=sa.Integer, **types)


def round_trip(order, orders):
    engine = sa.create_engine("sqlite://")
    orders.metadata.create_all(engine)
    try:
        with orm.Session(engine) as session:
            session.add(order)
            session.commit()
            session.expunge_all()
            return session.scalar(sa.select(type(order)))
    finally:
        engine.dispose()


@pytest.mark.parametrize(
    ("fields", "columns", "message"),
    [
        ({"_note": str}, {}, "Order._note would not be stored: add the column orders.note"),
        ({"a": Seats, "a_count": int}, {"a_count": sa.Integer}, "both need orders.a_count"),
        ({"total": Money}, {}, "or the columns total_amount, total_currency"),
        ({"offer": Offer}, {"offer_price_amount": sa.Numeric}, "orders.offer_price_currency"),
        ({"total": "Unknown"}, {}, "name 'Unknown' is not defined"),
        ({"total": Money}, {"total": sa.JSON}, "ValueObjectType(codec)"),
        ({"fees": list[Money]}, {"fees": sa.JSON}, "ValueCodecs().codec(list[Money])"),
        ({"fees": set[Money]}, {}, "ValueObjectType(ValueCodecs().codec(set[Money]))"),
        ({"tags": set[typing.Literal["a.b"]]}, {"tags": sa.JSON}, "codec(set[Literal['a.b']])"),
        ({"tags": set[str]}, {"tags": sa.JSON}, "ValueObjectType(codec)"),
        ({"unit": Currency | None}, {"unit": sa.Text}, "EnumValueType(Currency)"),
        ({"unit": typing.NewType("Unit", Currency)}, {"unit": sa.Text}, "EnumValueType(Currency)"),
        ({"unit": Currency}, {"unit": sa.Enum(uuid.SafeUUID)}, "EnumValueType(Currency)"),
        ({"stock": list[dict[int, str]]}, {"stock": sa.JSON}, "codec(list[dict[int, str]])"),
        ({"stock": collections.Counter[str]}, {"stock": sa.JSON}, "ValueObjectType(codec)"),
        ({"days": list[dt.date]}, {"days": sa.JSON}, "codec(list[date])"),
        ({"tags": list[str]}, {"tags": sa.Text}, "the type sa.JSON"),
        ({"tags": set[str]}, {"tags": sa.ARRAY(sa.Text)}, "codec(set[str])"),
        ({"price": Decimal}, {"price": sa.Float}, "the type ExactDecimalType"),
        ({"price": float}, {"price": ExactDecimalType(9, 2)}, "the type sa.Double"),
        ({"due": dt.datetime}, {"due": sa.Date}, "the type UtcInstantType"),
        ({"postcode": str | None}, {"postcode": sa.Integer}, "the type sa.String"),
        ({"owner": uuid.UUID}, {"owner": sa.Text}, "the type sa.Uuid"),
        ({"sku": Sku}, {"sku": sa.Text}, "IdType(Sku)"),
        ({"id": TourId}, {"id": sa.Uuid}, "IdType(TourId)"),
        ({"box": Mutable}, {"box_size": sa.Integer}, "make Mutable frozen"),
        ({"box": Derived}, {"box_size": sa.Integer}, "must take exactly its fields"),
        ({"seats": Seats | None}, {"seats": sa.Integer}, "make orders.seats nullable"),
        ({"tour": Tour}, {}, "store only its id"),
        ({"lines": list[Line]}, {}, "pass children={Line: table}"),
        ({"lines": dict[str, Line]}, {}, "must be annotated as list[Line]"),
        ({"lines": set[Line]}, {}, "but is set[Line]: for a set, a dictionary"),
        ({"lines": list[Line] | None}, {}, "but is a list that can be None"),
        ({"lines": list[Line | Gift]}, {}, "holds Line and Gift, but a field can hold only one"),
        ({"line": Line | None}, {}, "pass children={Line: table}"),
    ],
)
def test_a_field_that_cannot_be_stored_is_named(fields, columns, message):
    with pytest.raises(TypeError, match=re.escape(message)):
        map_aggregate(root_with(**fields), orders_with(**columns))


@pytest.mark.parametrize(
    ("fields", "columns", "message"),
    [
        ({}, {}, "children has Line, but no field"),
        ({"lines": list[Line], "gifts": list[Line]}, {}, "both hold Line"),
        ({"lines": list[Line], "gift": Line | None}, {}, "both hold Line"),
        ({"line": Line}, {"order_id": sa.Integer}, "one foreign key from lines to orders"),
        ({"lines": list[Line]}, {"order_id": sa.Integer}, "one foreign key from lines to orders"),
        ({"lines": list[Line]}, {"id": sa.Uuid}, "would be loaded in another order"),
    ],
)
def test_a_mistake_with_children_maps_nothing(fields, columns, message):
    root = root_with(**fields)
    orders = orders_with()
    lines = table("lines", orders.metadata, **{"order_id": sa.ForeignKey(orders.c.id), **columns})
    with pytest.raises(TypeError, match=message):
        map_aggregate(root, orders, children={Line: lines})

    assert [sa.inspect(cls, raiseerr=False) for cls in (root, Line)] == [None, None]


@pytest.mark.parametrize("default", [{"default": 1}, {"server_default": "1"}])
def test_the_columns_of_an_optional_value_cannot_have_a_default(default):
    orders = orders_with()
    orders.append_column(sa.Column("seats", sa.Integer, **default))

    with pytest.raises(TypeError, match="without a default"):
        map_aggregate(root_with(seats=Seats | None), orders)


def test_invalid_arguments_are_named():
    root = root_with()
    orders = orders_with()
    with pytest.raises(TypeError, match="expected a subclass of AggregateRoot"):
        map_aggregate(Line, orders)
    with pytest.raises(TypeError, match="the table of Order"):
        map_aggregate(root, "orders")
    with pytest.raises(TypeError, match="children"):
        map_aggregate(root, orders, children=[Line])
    with pytest.raises(TypeError, match="its own table"):
        map_aggregate(root, orders, children={Line: orders})
    with pytest.raises(TypeError, match="needs a version"):
        map_aggregate(root, table("orders", sa.MetaData()))
    map_aggregate(root, orders)
    with pytest.raises(TypeError, match="Order is already mapped"):
        map_aggregate(root, orders)


def test_other_kinds_of_fields_are_stored():
    root = root_with(at=Point, unit=Currency, contact=Contact, note="OnlyForTypeCheckers")
    orders = orders_with(
        at_x=sa.Integer,
        at_y=sa.Integer,
        unit=sa.Enum(Currency),
        contact=sa.PickleType,
        note=sa.Text,
    )
    map_aggregate(root, orders)
    values = {"at": Point(east=1, y=2), "unit": Currency.NOK, "contact": Contact(), "note": "a"}

    loaded = round_trip(root(id=1, **values), orders)

    assert {name: getattr(loaded, name) for name in values} == values


@pytest.mark.parametrize(
    ("annotation", "column_type", "value"),
    [
        (typing.Final[Seats], sa.Integer, Seats(2)),
        (typing.Literal["a", "b"], sa.Text, "a"),
        (str, sa.Enum("a", "b"), "a"),
        (dict[str, list[int]], sa.JSON, {"a": [1]}),
        (dt.timedelta, sa.Interval, dt.timedelta(hours=1)),
        (dt.datetime, UtcInstantType, dt.datetime(2020, 1, 1, tzinfo=dt.UTC)),
        (dt.datetime, sa.DateTime, dt.datetime.fromisoformat("2020-01-01")),
    ],
)
def test_a_matching_column_type_is_accepted(annotation, column_type, value, caplog):
    root = root_with(field=annotation)
    orders = orders_with(field=column_type)
    map_aggregate(root, orders)

    assert round_trip(root(id=1, field=value), orders).field == value
    assert not caplog.text


def test_a_column_that_drops_a_time_zone_rejects_a_local_time():
    root = root_with(due=dt.datetime)
    orders = orders_with(due=sa.DateTime(timezone=True))
    map_aggregate(root, orders)

    with pytest.raises(ValueError, match=r"orders\.due does not store a time zone"):
        round_trip(root(id=1, due=dt.datetime.fromisoformat("2030-05-01T22:00+08:00")), orders)


def test_the_fields_of_a_dataclass_with_slots_are_stored():
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Order(AggregateRoot, name="mapping.order"):
        id: int
        size: int = 0

    with pytest.raises(TypeError, match=r"Order\.size would not be stored"):
        map_aggregate(Order, orders_with())
    orders = orders_with(size=sa.Integer)
    map_aggregate(Order, orders)

    assert round_trip(Order(id=1, size=3), orders).size == 3


def test_a_soft_deletion_without_a_column_does_not_suspend_invariants():
    class Order(AggregateRoot, name="mapping.order"):
        __transient__ = ("is_deleted",)
        size: int

        @invariant("too large")
        def fits(self):
            return self.size < 5

    map_aggregate(Order, orders_with(size=sa.Integer))
    order = Order(id=1, size=5)
    order.mark_deleted()

    with pytest.raises(DomainError, match="too large"):
        check_invariants(order)


def test_a_position_field_of_the_child_decides_the_order():
    class Step(Entity):
        position: int

    root = root_with(steps="list[Step]")
    orders = orders_with()
    steps = table("steps", orders.metadata, owner=sa.ForeignKey(orders.c.id), position=sa.Integer)
    map_aggregate(root, orders, children={Step: steps})

    order = root(id=1, steps=[Step(id=1, position=20), Step(id=2, position=10)])

    assert [step.position for step in round_trip(order, orders).steps] == [10, 20]


def test_a_transient_field_has_its_default_after_a_load():
    class Order(AggregateRoot, name="mapping.order"):
        __transient__ = ("quotes", "tour")
        quotes: list[int] = attrs.field(factory=list)
        tour: Tour | None = None

    orders = orders_with()
    map_aggregate(Order, orders)
    loaded = round_trip(Order(id=1, quotes=[5]), orders)

    assert (loaded.quotes, loaded.tour) == ([], None)


def test_an_attribute_that_only_a_method_assigns_needs_a_column():
    class Order(AggregateRoot, name="mapping.order"):
        _reason = "none"

        def cancel(self):
            self._reason = "late"

    with pytest.raises(TypeError, match=r"Order\._reason would not be stored.*__transient__"):
        map_aggregate(Order, orders_with())
    orders = orders_with(reason=sa.Text)
    map_aggregate(Order, orders)

    assert round_trip(Order(id=1), orders)._reason == "none"


@pytest.mark.parametrize(
    ("annotation", "message"),
    [
        ("Order", "Node.other refers to its parent Order"),
        ("list[Node]", "Node.other makes a tree of Node"),
        ("Node | None", "Node.other makes a tree of Node"),
    ],
)
def test_a_child_that_refers_back_is_named(annotation, message):
    node = type("Node", (Entity,), {"__annotations__": {"other": annotation}})
    orders = orders_with()
    nodes = table("nodes", orders.metadata, order_id=sa.ForeignKey(orders.c.id))

    with pytest.raises(TypeError, match=message):
        map_aggregate(root_with(nodes=list[node]), orders, children={node: nodes})


def test_a_subclass_is_named_as_a_limit():
    class Step(Entity):
        pass

    class LastStep(Step):
        pass

    root = root_with(steps=list[Step])
    orders = orders_with()
    steps = table("steps", orders.metadata, order_id=sa.ForeignKey(orders.c.id))
    last_steps = table("last_steps", orders.metadata, order_id=sa.ForeignKey(orders.c.id))
    for children in ({LastStep: last_steps}, {Step: steps, LastStep: last_steps}):
        with pytest.raises(TypeError, match="does not map subclasses"):
            map_aggregate(root, orders, children=children)
    map_aggregate(root, orders, children={Step: steps})

    class LaterStep(Step):
        pass

    for subclass in (LastStep, LaterStep):
        with pytest.raises(TypeError, match=f"{subclass.__name__} is a subclass of a mapped class"):
            subclass(id=2)


def test_a_private_id_field_is_named_as_a_limit():
    with pytest.raises(TypeError, match="such as _id and the inherited id"):
        root_with(_id=int)


@pytest.mark.parametrize("default", [{}, {"version": 1}])
def test_a_redeclared_version_needs_the_default_zero(default):
    def document(**members):
        return type("Document", (AggregateRoot,), {"__annotations__": {"version": int}, **members})

    rejected = document(**default)
    with pytest.raises(TypeError, match="Document redeclares version"):
        map_aggregate(rejected, orders_with())

    assert sa.inspect(rejected, raiseerr=False) is None
    map_aggregate(document(version=0), orders_with())


def test_a_codec_for_another_collection_is_rejected():
    fees = ValueObjectType(ValueCodecs().codec(tuple[Money, ...]))
    message = "Order.fees is annotated as list[Money], but orders.fees stores only"

    with pytest.raises(TypeError, match=re.escape(message)):
        map_aggregate(root_with(fees=list[Money]), orders_with(fees=fees))
