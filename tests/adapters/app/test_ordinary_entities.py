"""Typed ids, dataclasses and mutable defaults, from the constructor to a handler."""

import dataclasses
import datetime as dt
import uuid
from typing import Generic, NewType, TypeVar

import attr
import attrs
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.domain import Entity, Saga, handles, starts_with
from pragmatic_ddd.domain.entity import lookup_key
from pragmatic_ddd.errors import AggregateNotFoundError
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Versioned
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import IdType, Repository
from tests.support.databases import own_database

HOUR = dt.timedelta(hours=1)
UUID = uuid.UUID(int=17)
T = TypeVar("T")


class TextId(str):
    __slots__ = ()


class NumberId(int):
    pass


@dataclasses.dataclass(frozen=True)
class OrderId:
    value: str


@attrs.frozen
class UuidId:
    value: uuid.UUID


@attrs.frozen
class PrefixedId:
    number: int

    def __str__(self):
        return f"ORD-{self.number:04}"


class ModelId(pydantic.BaseModel, frozen=True):
    value: int


class RootId(pydantic.RootModel[int], frozen=True):
    pass


@dataclasses.dataclass(frozen=True)
class GenericId(Generic[T]):
    value: T


class ShopId(GenericId[T]):
    pass


class InheritedId(ShopId[int]):
    pass


class OwnType(sa.TypeDecorator):
    impl = sa.String(40)
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.value

    def process_result_value(self, value, dialect):
        return OrderId(value)


class Due(DomainEvent, name="shop.due"):
    pass


@pytest.fixture
def base():
    class Base(orm.DeclarativeBase):
        pass

    yield Base
    Base.registry.dispose()


@pytest.fixture
def new_app(request, tmp_path, base):
    def create(*events):
        app = Application.service("shop", engine, metadata=base.metadata, events=[Due, *events])
        base.metadata.create_all(engine)
        return app

    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        engine = sa.create_engine(url)
        yield create
        engine.dispose()


def map_root(base, cls, id_type, *columns, **options):
    table = sa.Table(
        f"{cls.__name__.lower()}s",
        base.metadata,
        sa.Column("id", id_type, primary_key=True),
        sa.Column("version", sa.Integer, nullable=False),
        *columns,
    )
    base.registry.map_imperatively(cls, table, version_id_col=table.c.version, **options)


@pytest.mark.parametrize(
    "new_app",
    [
        "sqlite",
        *(
            pytest.param(name, marks=[pytest.mark.service(name), pytest.mark.slow])
            for name in ("postgresql", "mariadb")
        ),
    ],
    indirect=True,
)
@pytest.mark.parametrize(
    ("order_id", "text", "column_type"),
    [
        (TextId("17"), "17", sa.String(40)),
        (TextId("17"), "17", IdType(TextId)),
        (NumberId(17), "17", IdType(NumberId)),
        (OrderId("17"), "17", IdType(OrderId)),
        (OrderId("17"), "17", OwnType()),
        (UuidId(UUID), str(UUID), IdType(UuidId)),
        (PrefixedId(17), "ORD-0017", IdType(PrefixedId)),
        (ModelId(value=17), "17", IdType(ModelId)),
        (RootId(17), "17", IdType(RootId)),
        (InheritedId(17), "17", IdType(InheritedId)),
    ],
)
def test_a_typed_id_works_in_events_timers_and_sagas(
    base, new_app, caplog, *, order_id, text, column_type
):
    kind = type(order_id)
    timeouts = []

    class Placed(DomainEvent, name="shop.placed"):
        order: kind

    class Late(DomainEvent, name="shop.late"):
        pass

    class Order(base, Versioned, AggregateRoot, name="shop.order"):
        __tablename__ = "orders"
        id: orm.Mapped[kind] = orm.mapped_column(column_type, primary_key=True)

    @dataclasses.dataclass
    class Shipping(Saga, name="shop.shipping"):
        id: kind
        steps: list[str] = dataclasses.field(default_factory=list)

        @starts_with(lambda event: event.order)
        def start(self, event: Placed):
            self.steps.append("placed")
            self.schedule_event(Late(aggregate_id=self.id), name="late", after=2 * HOUR)

        @handles(lambda event: event.aggregate_id)
        def remind(self, event: Due):
            self.steps.append("due")

        @handles(lambda event: event.aggregate_id)
        def give_up(self, event: Late):
            timeouts.append((self.id, self.steps))
            self.complete()

    map_root(base, Shipping, column_type, sa.Column("steps", sa.JSON))
    app = new_app(Placed, Late)
    app.saga(Shipping)
    with OutboxTester(app) as tester:
        with app.unit_of_work() as work:
            order = Order(id=order_id)
            for name in ("kept", "cancelled"):
                order.schedule_event(Due(aggregate_id=order.id), name=name, after=HOUR)
            work.add(order)
            work.commit()
        with app.unit_of_work() as work:
            order = work.get(Order, text)
            assert work.get(Order, order_id) is order
            assert Repository(Order, work.session).exists_by_id(text)
            with pytest.raises(AggregateNotFoundError):
                work.get(Order, "9" * 30)
            order.collect_event(Placed(aggregate_id=order.id, order=order.id))
            order.cancel_scheduled_event("cancelled")
            work.commit()
        placed, _ = tester.advance(3 * HOUR)
        with app.session() as session:
            assert set(session.scalars(sa.select(app.store.table.c.aggregate_id))) == {text}

    assert type(placed.order) is kind
    assert timeouts == [(order_id, ["placed", "due"])]
    assert lookup_key(order_id) == lookup_key(text)
    assert not caplog.records


@pytest.mark.parametrize("change", ["none", "cancel", "replace", "delete"])
def test_the_str_of_a_value_object_remains_a_key(base, new_app, change, caplog):
    @attrs.frozen
    class Key:
        value: str

    class Order(AggregateRoot, name="shop.order"):
        id: Key

    map_root(base, Order, IdType(Key))
    app = new_app()
    with OutboxTester(app) as tester, app.session() as session:
        order = Order(id=Key("17"))
        order.schedule_event(Due(aggregate_id=str(order.id)), name="due", after=HOUR)
        session.add(order)
        session.commit()
        assert Repository(Order, session).find_by_id(str(order.id)) is order
        if change == "cancel":
            order.cancel_scheduled_event("due")
        elif change == "replace":
            order.schedule_event(Due(aggregate_id=order.id), name="due", after=HOUR)
        elif change == "delete":
            session.delete(order)
        session.commit()
        tester.advance(HOUR)
        keys = list(session.scalars(sa.select(app.store.table.c.aggregate_id)))

    assert keys == {"none": ["Key(value='17')"], "replace": ["17"]}.get(change, [])
    assert ("different keys" in caplog.text) == (change == "replace")


def test_a_composite_can_be_the_id(base, new_app):
    @dataclasses.dataclass(frozen=True)
    class SeatId:
        row: str
        number: int

        def __str__(self):
            return f"{self.row}{self.number}"

    class Order(base, Versioned, AggregateRoot, name="shop.order"):
        __tablename__ = "orders"
        id: orm.Mapped[OrderId] = orm.composite(orm.mapped_column("code", primary_key=True))

    class Seat(base, Versioned, AggregateRoot, name="shop.seat"):
        __tablename__ = "seats"
        number: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        row: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        id: orm.Mapped[SeatId] = orm.composite("row", "number")

    app = new_app()
    with app.unit_of_work() as work:
        for aggregate in (Order(id=OrderId("17")), Seat(id=SeatId("A", 7))):
            aggregate.collect_event(Due(aggregate_id=aggregate.id))
            work.add(aggregate)
        work.commit()

    with app.unit_of_work() as work:
        assert work.get(Order, "17") is work.get(Order, OrderId("17"))
        assert work.get(Seat, SeatId("A", 7)).number == 7


def test_a_custom_constructor_and_dataclass_children_are_stored(base, new_app):
    @dataclasses.dataclass
    class Line(Entity):
        id: PrefixedId
        quantity: int = dataclasses.field(default=1)

    class Order(AggregateRoot, name="shop.order"):
        lines: list[Line] = []  # noqa: RUF012
        created_by: str = "ann"

        def __init__(self, code):
            self.id = OrderId(code)
            self.lines += [Line(PrefixedId(1)), Line(PrefixedId(2), 5)]
            self.collect_event(Due(aggregate_id=self.id))

    lines = sa.Table(
        "lines",
        base.metadata,
        sa.Column("id", IdType(PrefixedId), primary_key=True),
        sa.Column("order_id", sa.ForeignKey("orders.id")),
        sa.Column("quantity", sa.Integer),
    )
    base.registry.map_imperatively(Line, lines)
    children = {"lines": orm.relationship(Line, cascade="all, delete-orphan", order_by=lines.c.id)}
    map_root(base, Order, IdType(OrderId), sa.Column("created_by", sa.Text), properties=children)
    app = new_app()
    with app.unit_of_work() as work:
        work.add(Order("17"))
        work.commit()
    with app.unit_of_work() as work:
        for line in work.get(Order, "17").lines:
            line.quantity += 1
        work.commit()

    with app.session() as session:
        order = session.scalars(sa.select(Order).where(Order.id.startswith("1"))).one()
        assert [line.quantity for line in order.lines] == [2, 6]
        assert (order.version, order.created_by) == (2, "ann")


def test_declarative_entities_do_not_share_defaults(base, new_app):
    class Cart(base, Versioned, AggregateRoot, name="shop.cart"):
        __tablename__ = "carts"
        __allow_unmapped__ = True
        __transient__ = ("hints",)
        id: orm.Mapped[NumberId] = orm.mapped_column(IdType(NumberId), primary_key=True)
        coupons: orm.Mapped[list] = orm.mapped_column(sa.JSON, default=[])
        hints: list[str] = []  # noqa: RUF012

    with new_app().session() as session:
        for _ in range(2):
            cart = Cart()
            session.add(cart)
            session.flush()
            assert (type(cart.id), cart.coupons, cart.hints) == (NumberId, [], [])
            cart.coupons.append("half")
            cart.hints.append("gift")
        assert all(hasattr(cart, name) for name in dir(cart))


@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_post_init_that_sqlalchemy_skips_is_rejected(base, is_inherited):
    class Parent(base, Entity):
        __abstract__ = not is_inherited
        __tablename__ = "skipped"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    @dataclasses.dataclass
    class Skipped(Parent):
        def __post_init__(self): ...

    with pytest.raises(TypeError, match=r"Skipped\.__post_init__ is not called"):
        Skipped(id=1)


def test_a_post_init_that_a_declarative_constructor_calls_is_accepted(base):
    class Called(orm.MappedAsDataclass, base, Entity):
        __tablename__ = "called"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

        def __post_init__(self):
            self.id += 1

    @dataclasses.dataclass
    class Custom(base, Entity):
        __tablename__ = "custom"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)  # noqa: RUF009

        def __init__(self, **kwargs):
            super().__init__(**kwargs)
            self.__post_init__()

        def __post_init__(self):
            self.id += 1

    assert (Called(1).id, Custom(id=1).id) == (2, 2)


@pytest.mark.parametrize("decorator", [attrs.define, attrs.frozen, attr.s])
def test_an_attrs_decorator_on_a_declarative_class_is_rejected(base, decorator):
    class Order(base, AggregateRoot):
        __tablename__ = "orders"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    with pytest.raises(TypeError) as caught:
        decorator(Order)

    assert str(caught.value) == "Order is a declarative class: remove its attrs decorator"


def test_a_column_that_hides_a_member_is_rejected(base):
    with pytest.raises(TypeError, match=r"Seller\.is_new hides AggregateRoot\.is_new"):

        class Seller(base, AggregateRoot):
            __tablename__ = "sellers"
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
            is_new: orm.Mapped[bool]


def test_a_renamed_field_reads_the_column_that_has_the_name_of_a_member(base):
    class Seller(base, AggregateRoot):
        __tablename__ = "sellers"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        is_newcomer: orm.Mapped[bool] = orm.mapped_column("is_new")

    engine = sa.create_engine("sqlite://")
    base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.execute(sa.text("INSERT INTO sellers (id, is_new) VALUES (1, 1)"))
        assert session.get_one(Seller, 1).is_newcomer
    engine.dispose()


@pytest.mark.parametrize("kind", [str, Entity, dataclasses.make_dataclass("Mutable", [("a", str)])])
def test_id_type_rejects_other_classes(kind):
    with pytest.raises(TypeError, match="frozen value object with one field"):
        IdType(kind)


def test_id_type_says_how_to_map_a_new_type():
    with pytest.raises(TypeError, match=r"Sku is a NewType.*column type of its plain value"):
        IdType(NewType("Sku", str))


def test_an_imperative_root_with_a_natural_key_can_be_printed(base):
    class Product(AggregateRoot, name="shop.product"):
        def __init__(self, sku):
            self.sku = sku

    table = sa.Table("products", base.metadata, sa.Column("sku", sa.Text, primary_key=True))
    base.registry.map_imperatively(Product, table)

    assert repr(Product("tea")) == "Product(id='tea')"
