"""A value object that rejects ``None`` can change in only one of its columns."""

from dataclasses import dataclass

import pytest
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, IUnitOfWork
from pragmatic_ddd_app import Application, Versioned
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import create_memory_engine


@dataclass(frozen=True)
class Money:
    cents: int
    currency: str

    def __post_init__(self):
        if self.currency is None:
            raise ValueError("a currency is required")


class Base(orm.DeclarativeBase):
    pass


class Offer(Base, Versioned, AggregateRoot, name="composite.offer"):
    __tablename__ = "offers"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    price: orm.Mapped[Money] = orm.composite(orm.mapped_column(), orm.mapped_column())


class Quote(Base, AggregateRoot, name="composite.quote"):
    __tablename__ = "quotes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    price: orm.Mapped[Money] = orm.composite(orm.mapped_column(), orm.mapped_column())


@pytest.mark.parametrize(("model", "check_stored"), [(Offer, True), (Quote, False)])
def test_only_its_amount_changes(model, check_stored):
    def create(work: IUnitOfWork):
        work.add(model(id=1, price=Money(100, "EUR")))

    def reprice(work: IUnitOfWork):
        work.get(model, 1).price = Money(250, "EUR")

    engine = create_memory_engine()
    app = Application.service("shop", engine, metadata=Base.metadata, roles=[])
    Base.metadata.create_all(engine)

    with OutboxTester(app, check_stored=check_stored):
        app.execute(create)
        app.execute(reprice)

    with app.session() as session:
        assert session.get(model, 1).price == Money(250, "EUR")
    engine.dispose()
