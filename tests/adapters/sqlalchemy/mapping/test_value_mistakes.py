"""Values that a mapping would round, leave unchecked, or take for children."""

import dataclasses
import re
from decimal import Decimal

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import invariant
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType, map_aggregate
from tests.adapters.sqlalchemy.mapping.test_declarations import Line, orders_with, root_with, table
from tests.adapters.sqlalchemy.mapping.tours import Cancelled, Money
from tests.support.durable.service import on_every_database


@attrs.frozen
class Weight:
    grams: int

    @invariant("must be positive")
    def is_positive(self):
        return self.grams > 0


@attrs.frozen
class Load:
    weights: tuple[Weight, ...]


@attrs.frozen
class Basket:
    lines: list[Line]


@attrs.frozen
class Category:
    name: str
    parent: "Category | None"


@pytest.mark.parametrize(
    ("annotation", "column_type", "message"),
    [
        (Weight, sa.Integer, "invariant Weight.is_positive would never be checked"),
        (Load, ValueObjectType(ValueCodecs().codec(Load)), "Weight.is_positive would never"),
        (Basket, sa.JSON, "Order.content.lines holds the entity Line in a value object"),
    ],
)
def test_a_value_object_has_no_invariants_or_entities(annotation, column_type, message):
    with pytest.raises(TypeError, match=message):
        map_aggregate(root_with(content=annotation), orders_with(content=column_type))


def test_a_value_object_can_contain_its_own_class():
    root = root_with(category=Category)
    map_aggregate(root, orders_with(category=sa.PickleType))

    assert "category" in sa.inspect(root).columns


def test_a_table_of_value_objects_is_rejected_with_the_alternatives():
    orders = orders_with()
    fees = table("fees", orders.metadata)
    with pytest.raises(TypeError, match=re.escape("list[Money]")):
        map_aggregate(root_with(fees=list[Money]), orders, children={Money: fees})


def test_a_class_instead_of_its_codec_is_rejected_with_the_fix():
    with pytest.raises(TypeError, match=re.escape("ValueCodecs().codec(")):
        ValueObjectType(Money)


@on_every_database
@pytest.mark.filterwarnings("ignore:Dialect sqlite.*Decimal")
def test_exactly_the_columns_that_round_a_number_are_rejected(database):
    types = {"fee": sa.Numeric, "tax": sa.Numeric(9, 2), "east": sa.Float, "north": sa.Double}
    values = {"fee": Decimal("2.5"), "tax": Decimal("2.5"), "east": 1234567.89, "north": 1234567.89}
    root = root_with(fee=Decimal, tax=Decimal, east=float, north=float)
    numbers = table("numbers", sa.MetaData(), version=sa.Integer, **types)
    map_aggregate(root, numbers)
    numbers.create(database)

    rejected = []
    with orm.Session(database) as session:
        session.execute(sa.insert(numbers).values(id=2, version=1, **values))
        stored = session.execute(sa.select(numbers)).mappings().one()
        session.add(root(id=1, **values))
        try:
            session.flush()
        except TypeError as error:
            rejected = re.findall(r"numbers\.(\w+) is declared as", str(error))

    assert rejected == [name for name in values if stored[name] != values[name]]


def test_a_hand_written_mapping_rejects_an_invariant_of_a_value_object():
    @dataclasses.dataclass(frozen=True)
    class Size:
        grams: int
        is_positive = Weight.is_positive

    root = root_with(size=Size)
    orders = orders_with(grams=sa.Integer)
    orm.registry().map_imperatively(
        root,
        orders,
        properties={"size": orm.composite(Size, orders.c.grams)},
        version_id_col=orders.c.version,
    )
    engine = sa.create_engine("sqlite://")
    app = Application.service(
        "shop", engine, metadata=orders.metadata, events=[Cancelled], roles=[]
    )

    with app.session() as session, pytest.raises(TypeError, match=r"Size\.is_positive would never"):
        session.add(root(id=1, size=Size(0)))
    with pytest.raises(TypeError, match=r"Weight\.is_positive would never"):
        ValueObjectType(ValueCodecs().codec(tuple[Weight, ...]))
    engine.dispose()
