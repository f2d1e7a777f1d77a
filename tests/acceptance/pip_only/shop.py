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
from pragmatic_ddd_app import Application
from pragmatic_ddd_rocketmq import leave_process

AGGREGATES = ["order-1", "order-2", "订单-😀", "long-" * 30, *(f"other-{n}" for n in range(6))]
EVENTS_PER_RUN = 200


class OrderPaid(DomainEvent, name="shop.order.paid"):
    number: int
    note: str


engine, metadata = sa.create_engine(f"sqlite:///{os.environ['SHOP_DATABASE']}"), sa.MetaData()
group = os.environ["SHOP_GROUP"] or None
app = Application(
    engine,
    metadata=metadata,
    events=[OrderPaid],
    broker=os.environ["SHOP_BROKER"],
    topic="shop-events",
    group=group,
)
metadata.create_all(engine)
seen, arrival = [], threading.Condition()


def remember(event: OrderPaid):
    with arrival:
        seen.append([event.aggregate_id, event.number, event.event_id, len(event.note)])
        arrival.notify()


if group:
    app.subscriber("remember")(remember)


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
    with app, arrival:
        arrival.wait_for(lambda: len(seen) >= count, timeout=120)


if __name__ == "__main__":
    {"publish": publish, "consume": consume}[sys.argv[1]](int(sys.argv[2]))
    is_native = os.environ.get("ROCKETMQ_CONSUMER") == "native"
    assert ("librocketmq" in Path("/proc/self/maps").read_text()) == is_native
    sys.stdout.write(json.dumps(seen) + "\n")
    sys.stdout.flush()
    if is_native:
        leave_process()
