"""A script whose models import only the core."""

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent


class Base(orm.DeclarativeBase):
    pass


class Placed(DomainEvent, name="script.order.placed"):
    pass


class Order(Base, AggregateRoot, name="script.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def lose_an_event():
    from pragmatic_ddd_sqlalchemy import outbox_message

    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    outbox_message.create(engine)
    order = Order(id=1)
    order.collect_event(Placed(aggregate_id="1"))
    with orm.Session(engine) as session, session.begin():
        session.add(order)
