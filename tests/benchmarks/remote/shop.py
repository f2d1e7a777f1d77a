"""The service of the remote benchmarks: versioned orders, and a handler that inserts one row."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd_app import Application, Versioned
from tests.benchmarks.subscribers import own_schema
from tests.support.costs.orders import OrderChanged


class Base(orm.DeclarativeBase):
    pass


class Order(Base, Versioned, AggregateRoot, name="bench.remote.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)

    def change(self, step: int) -> None:
        self.collect_event(OrderChanged(aggregate_id=self.id, step=step))


ledger = sa.Table(
    "ledger",
    Base.metadata,
    sa.Column("aggregate_id", sa.String(40)),
    sa.Column("step", sa.Integer),
    sa.Column("handled_at", sa.DateTime(timezone=True), server_default=sa.func.clock_timestamp()),
)


def place_orders(order_ids: Iterable[str], session: orm.Session) -> None:
    for order_id in order_ids:
        order = Order(id=order_id)
        session.add(order)
        order.change(step=1)


def book_batch(events: list[OrderChanged], session: orm.Session) -> None:
    entries = [{"aggregate_id": event.aggregate_id, "step": event.step} for event in events]
    session.execute(ledger.insert().values(entries))


def book(event: OrderChanged, session: orm.Session) -> None:
    session.execute(ledger.insert(), {"aggregate_id": event.aggregate_id, "step": event.step})


def service(engine: sa.Engine, **arguments: Any) -> Application[sa.Engine]:  # noqa: ANN401  # as Application's
    return Application.service(
        "shop", engine, metadata=Base.metadata, events=[OrderChanged], **arguments
    )


@contextmanager
def new_database() -> Iterator[sa.Engine]:
    """Yield a direct engine for a PostgreSQL schema with the service's tables."""
    with own_schema("postgresql") as engine:
        service(engine, roles=[])  # declares the library's tables
        Base.metadata.create_all(engine)
        yield engine
