"""Unquoted annotations whose names are defined later, or only for type checking."""

# ruff: noqa: F821

import contextlib
import dataclasses
import functools
from typing import ClassVar

import pytest
import sqlmodel
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, Saga, starts_with
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import Application, MessageContext
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import Versioned
from tests.adapters.app.shop import Order, Paid, an_app, column, database


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.mark.parametrize(
    "wrap", [lambda handler: handler, functools.partial, functools.lru_cache(maxsize=0)]
)
def test_a_handler_needs_only_the_annotations_of_its_arguments(engine, wrap):
    calls = []

    def handle(event: Paid, context: MessageContext, spare: Missing | None = None) -> Missing:
        calls.append((event.cents, context.subscriber, spare))

    def condition(event: Missing) -> bool:
        return event.cents > 1

    def middleware(context: Missing) -> Missing:
        return contextlib.nullcontext()

    app = an_app(engine, middleware=[middleware])
    app.subscriber("receipt", condition=condition)(wrap(handle))

    with app:
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(1).pay(2))
        assert app.wait_until_idle()

    assert calls == [(2, "receipt", None)]


def test_an_undefined_service_is_rejected_with_the_fix(engine):
    def handle(event: Paid, mailer: Missing): ...

    with pytest.raises(SubscriptionError, match="'Missing', which is undefined at run time"):
        an_app(engine).subscriber("receipt")(handle)


def test_a_saga_may_name_later_and_undefined_classes(engine):
    class Base(orm.DeclarativeBase):
        pass

    def key(event: Missing) -> str:
        return event.aggregate_id

    class Checkout(Base, Versioned, Saga, name="deferred.checkout"):
        __tablename__ = "checkouts"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        policy: ClassVar[Missing]

        def __init__(self, **fields: Missing):
            super().__init__(**fields)

        @starts_with(key)
        def start(self, event: Later) -> Missing: ...

    class Later(Paid, name="deferred.later"):
        pass

    app = Application.service("shop", engine, metadata=Base.metadata, events=[Later])
    app.saga(Checkout)
    Base.metadata.create_all(engine)
    with app:
        app.event_manager.publish(Later(aggregate_id="order", cents=1))
        assert app.wait_until_idle()

    assert column(engine, "SELECT id FROM checkouts") == ["order"]


def test_a_sqlmodel_aggregate_may_name_a_later_class():
    class Basket(sqlmodel.SQLModel, AggregateRoot):
        aggregate_name: ClassVar[str] = "deferred.basket"
        id: int
        item: Item | None = None

    class Item(sqlmodel.SQLModel):
        count: int

    Basket.model_rebuild()

    assert set(Basket.model_fields) == {"id", "item"}
    assert Basket(id=1, item={"count": 2}).item == Item(count=2)


def test_the_constructor_of_a_value_may_name_an_undefined_class():
    @dataclasses.dataclass(init=False)
    class Price:
        cents: int

        def __init__(self, cents: Missing):
            self.cents = int(cents)

    assert ValueCodecs().codec(Price).from_json({"cents": 5}) == Price(5)
