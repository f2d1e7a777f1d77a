"""The application under test. It runs in an environment that has only the installed package.

``python shop.py publish FIRST`` and ``python shop.py consume COUNT`` print the events as JSON.
"""

import datetime as dt
import json
import os
import sys
import threading
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    LayeredConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcConfig, RocketMqGrpcEventManager

AGGREGATES = ["order-1", "order-2", "订单-😀", "long-" * 30, *(f"other-{n}" for n in range(6))]
EVENTS_PER_RUN = 200
TOPIC = "shop-events"


class OrderPaid(DomainEvent, name="shop.order.paid"):
    number: int
    note: str


engine, metadata = sa.create_engine(f"sqlite:///{os.environ['SHOP_DATABASE']}"), sa.MetaData()
group = os.environ["SHOP_GROUP"] or None
broker = os.environ["SHOP_BROKER"]
app = Application.service(
    "shop",
    engine,
    metadata=metadata,
    events=[OrderPaid],
    broker=broker,
    topic=TOPIC,
    group=group,
)
metadata.create_all(engine)
seen, arrival = [], threading.Condition()


def remember(event: OrderPaid):
    with arrival:
        seen.append([event.aggregate_id, event.number, event.event_id, len(event.note)])
        arrival.notify()


if group:  # for `topics create`
    app.subscriber("remember", topic=TOPIC)(remember)


def publish(first):
    """Send single events, then a transaction with many events per aggregate."""
    numbers = range(first, first + EVENTS_PER_RUN)
    with app:
        for batch in (*([event_number] for event_number in numbers[:10]), numbers[10:]):
            with app.session() as session, session.begin():
                for number in batch:
                    aggregate = AGGREGATES[number % len(AGGREGATES)]
                    note = "é" * (50_000 if number % 67 == 0 else 3)
                    event = OrderPaid(aggregate_id=aggregate, number=number, note=note)
                    app.outbox.recorder(session).record("shop.order", aggregate, event)
                    remember(event)
        app.wait_until_idle(dt.timedelta(seconds=int(os.environ.get("SHOP_TIMEOUT", "60"))))
    table = app.store.table
    with engine.connect() as connection:
        sent = set(
            connection.scalars(sa.select(table.c.message_id).where(table.c.status == "SENT"))
        )
    seen[:] = [fields for fields in seen if fields[2] in sent]


def consume(count):
    """The consumer is wired by hand, because an application's subscriber would hide duplicates."""
    events = create_event_manager()
    events.register_subscriber("remember", OrderPaid, remember)
    with events, arrival:
        arrival.wait_for(lambda: len(seen) >= count, timeout=120)


def create_event_manager():
    scheme, _, address = broker.partition("://")
    values = {"event.topic.default": TOPIC}
    if scheme == "rocketmq":
        config_class = RocketMqConfig
        manager_class = RocketMqEventManager
        values["rocketmq.consumer-group"] = group
    else:
        config_class = RocketMqGrpcConfig
        manager_class = RocketMqGrpcEventManager
        values["rocketmq-grpc.consumer-group"] = group
        values["rocketmq-grpc.endpoints"] = address
    settings = LayeredConfigurationSource(
        [EnvironmentConfigurationSource(), MappingConfigurationSource(values)]
    )
    serializer = OrjsonEventSerializer(EventTypeRegistry(OrderPaid))
    topics = ConfigurableTopicResolver(settings)
    return manager_class(config_class.bind(settings), serializer, topics)


if __name__ == "__main__":
    {"publish": publish, "consume": consume}[sys.argv[1]](int(sys.argv[2]))
    assert "librocketmq" not in Path("/proc/self/maps").read_text()
    sys.stdout.write(json.dumps(seen) + "\n")
