"""A writer on RocketMQ whose sends never return, so that it is killed with unsent events."""

import threading

import punq
import sqlalchemy as sa

from pragmatic_ddd import IEventManager, IUnitOfWork
from pragmatic_ddd_rocketmq import RocketMqEventManager
from tests.adapters.app.shop import Order, an_app
from tests.support import servers

ORDER_IDS = (1, 2, 3)
AMOUNTS = [10, 20, 30, 40]


def service(engine, name, **arguments):
    settings = {
        "rocketmq.name-server": servers.rocketmq_name_server(),
        # Short, because the relay must wait for them, but above the send timeout.
        "outbox.lease": "7s",
        "outbox.grace": "7s",
    }
    ports = punq.Container().register(IEventManager, RocketMqEventManager)
    return an_app(engine, ports=ports, topic=name, group=name, settings=settings, **arguments)


def _pay(order_id: int, cents: int, work: IUnitOfWork) -> None:
    if cents == AMOUNTS[0]:
        work.add(Order(id=order_id).pay(cents))
    else:
        work.get(Order, order_id).pay(cents)


def write(url, name):
    is_sending = threading.Event()

    def hang(*_, **__):
        is_sending.set()
        threading.Event().wait()

    RocketMqEventManager.publish_stored = hang
    RocketMqEventManager.publish_runs = hang
    with service(sa.create_engine(url), name, roles="write") as app:
        for cents in AMOUNTS:
            for order_id in ORDER_IDS:
                app.execute(_pay, order_id, cents)
        is_sending.wait()
        print("committed")
        threading.Event().wait()
