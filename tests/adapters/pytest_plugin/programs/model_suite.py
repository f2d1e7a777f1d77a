"""A suite that imports its application, and has a model test with a database of its own."""

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent


class Base(orm.DeclarativeBase):
    pass


class Placed(DomainEvent, name="models.order.placed"):
    pass


class Order(Base, AggregateRoot, name="models.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


app = Application.service(
    "shop", sa.create_engine("sqlite:///shop.db"), metadata=Base.metadata, events=[Placed]
)


def test_an_order_is_stored():
    engine = sa.create_engine("sqlite://")
    Order.__table__.create(engine)
    order = Order(id=1)
    order.collect_event(Placed(aggregate_id="1"))

    with orm.Session(engine) as session:
        session.add(order)
        session.commit()

        assert session.scalars(sa.select(Order.id)).all() == [1]
