"""The applications of ``test_commands.py``, which imports a new copy for each test."""

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application

print("importing")


class Paid(DomainEvent, name="shop.order.paid"): ...


def create_async():
    engine = create_async_engine("sqlite+aiosqlite:///shop.db")
    return Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid])


def create_archiving():
    engine = sa.create_engine("sqlite:///shop.db")
    return Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid], archive=True)


def create_on_rocketmq():
    engine, url = sa.create_engine("sqlite:///shop.db"), "rocketmq://127.0.0.1:9876"
    return Application.service(
        "shop", engine, metadata=sa.MetaData(), events=[Paid], broker=url, topic="shop"
    )


def broken():
    raise RuntimeError("cannot reach amqp://guest:hunter2@broker/\nsecond line")


app = Application.service(
    "shop", sa.create_engine("sqlite:///shop.db"), metadata=sa.MetaData(), events=[Paid]
)


@app.subscriber("printer")
def on_paid(event: Paid) -> None:
    print("handled", event.aggregate_id, flush=True)


def create_on(engine):
    return Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid])


def injected():
    return create_on(app.engine)


injected.__wrapped__ = create_on  # as with a decorator that supplies the arguments


def __getattr__(name):
    raise KeyError("DATABASE_URL") if name == "lazy" else AttributeError(name)
