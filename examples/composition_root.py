"""Wire the ports in a punq composition root, with the in-memory event manager or RocketMQ.

In a clone, run pip install ".[cli]", then run this file with the argument in-memory, which needs no
server. For RocketMQ, pass rocketmq, and set ROCKETMQ_NAME_SERVER and EVENT_TOPIC_DEFAULT.

It uses a temporary SQLite file, unless you set DATABASE_URL. With all three variables, this starts
a worker in the file's directory: pragmatic-ddd run --app composition_root:on_rocketmq
"""

import argparse
import datetime as dt
import os
import secrets
import tempfile
from typing import Protocol

import punq
import sqlalchemy as sa

from pragmatic_ddd import (
    AggregateRoot,
    DomainError,
    DomainEvent,
    IEventManager,
    IEventSerializer,
    IUnitOfWork,
)
from pragmatic_ddd.application.topic_setup import SetupStatus
from pragmatic_ddd_app import Application, Router, map_aggregate
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq import RocketMqEventManager


class OrderPaid(DomainEvent, name="shop.order.paid"):
    pass


class Order(AggregateRoot, name="shop.order"):
    id: str
    is_paid: bool = False

    def pay(self) -> None:
        if self.is_paid:
            raise DomainError(f"order {self.id} is already paid")
        self.is_paid = True
        self.collect_event(OrderPaid(aggregate_id=self.id))


class IWarehouse(Protocol):
    def pack(self, order_id: str) -> None: ...


def buy(order_id: str, work: IUnitOfWork) -> None:
    order = Order(id=order_id)
    order.pay()
    work.add(order)


router = Router()


@router.subscriber("packing")
def pack(event: OrderPaid, warehouse: IWarehouse) -> None:
    warehouse.pack(event.aggregate_id)


class PrintingWarehouse:
    def pack(self, order_id: str) -> None:
        print("packed", order_id)


metadata = sa.MetaData()
orders = sa.Table(
    "orders",
    metadata,
    sa.Column("id", sa.String(40), primary_key=True),
    sa.Column("is_paid", sa.Boolean, nullable=False),
    sa.Column("version", sa.Integer, nullable=False),
)
map_aggregate(Order, orders)


def create_app(engine: sa.Engine, event_manager: type[IEventManager]) -> Application[sa.Engine]:
    serializer = OrjsonEventSerializer(EventTypeRegistry(OrderPaid))
    container = punq.Container()
    container.register(IEventManager, event_manager)
    container.register(IEventSerializer, instance=serializer)
    container.register(IWarehouse, PrintingWarehouse)
    return Application.service(
        "shop", engine, metadata=metadata, events=[OrderPaid], routers=[router], ports=container
    )


def on_rocketmq() -> Application[sa.Engine]:
    """Create the application for the command line."""
    return create_app(sa.create_engine(os.environ["DATABASE_URL"]), RocketMqEventManager)


def main(database_url: str, event_manager: type[IEventManager]) -> None:
    engine = sa.create_engine(database_url)
    app = create_app(engine, event_manager)
    metadata.create_all(engine)  # in production, use a migration
    for result in app.create_topics():  # in memory, there are none
        if result.status is SetupStatus.FAILED:
            raise SystemExit(f"cannot create the {result.kind} {result.name}: {result.detail}")
        print(result.kind, result.name, result.status)

    order_id = f"order-{secrets.token_hex(4)}"
    with app:
        app.execute(buy, order_id)  # stores the order and its event in one transaction
        if not app.wait_until_idle(dt.timedelta(seconds=90)):
            raise SystemExit(f"{order_id} was not packed within 90 seconds")
    engine.dispose()


if __name__ == "__main__":
    event_managers: dict[str, type[IEventManager]] = {
        "in-memory": InMemoryEventManager,
        "rocketmq": RocketMqEventManager,
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("event_manager", choices=event_managers)
    choice = parser.parse_args().event_manager
    with tempfile.TemporaryDirectory() as folder:
        main(os.environ.get("DATABASE_URL", f"sqlite:///{folder}/shop.db"), event_managers[choice])
