"""A model with one aggregate and one event, as a migration or a script imports it."""

from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, DomainEvent, Versioned


class Base(orm.DeclarativeBase):
    pass


class OrderPaid(DomainEvent, name="startup.order.paid"):
    total: int


class Order(Base, Versioned, AggregateRoot, name="startup.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    total: orm.Mapped[int]
