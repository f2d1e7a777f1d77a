"""The web console on a temporary SQLite database, with live traffic and some failures.

Run it with `make demo-console`, or as `python -m examples.console_demo [PORT]`.
"""

import collections
import datetime as dt
import itertools
import logging
import math
import random
import signal
import sys
import tempfile
import threading
import time
from decimal import Decimal
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application, Retry
from pragmatic_ddd_console.server import serve
from pragmatic_ddd_sqlalchemy import Versioned

ATTEMPTS = 3
HISTORY_ORDERS = 500
HISTORY = dt.timedelta(minutes=15)
chance = random.Random(7)  # noqa: S311  # sample data


class OrderPlaced(DomainEvent, name="shop.order.placed"):
    sku: str
    quantity: int
    note: str


class OrderPaid(DomainEvent, name="shop.order.paid"):
    total: Decimal
    currency: str


class OrderPacked(DomainEvent, name="shop.order.packed"):
    weight_grams: int


class OrderShipped(DomainEvent, name="shop.order.shipped"):
    tracking_number: str


class Base(orm.DeclarativeBase):
    pass


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)

    @classmethod
    def fulfil(cls, number: int) -> "Order":
        key, sku = f"order-{number}", f"SKU-{chance.randrange(1000, 9999)}"
        total = Decimal(chance.randrange(500, 30_000)).scaleb(-2)
        order = cls(id=key)
        for event in (
            OrderPlaced(aggregate_id=key, sku=sku, quantity=2, note="Ring <b>twice</b>"),
            OrderPaid(aggregate_id=key, total=total, currency="EUR"),
            OrderPacked(aggregate_id=key, weight_grams=chance.randrange(100, 5000)),
            OrderShipped(aggregate_id=key, tracking_number=f"TRK{number:08}"),
        ):
            order.collect_event(event)
        return order


def subscribe(app: Application[sa.Engine]) -> None:
    """Subscribe handlers that fail for some orders, most of them only until a replay."""
    tries: collections.Counter[str] = collections.Counter()

    def fails(event: DomainEvent, *, one_in: int, times: float = ATTEMPTS) -> bool:
        number = int(str(event.aggregate_id).removeprefix("order-"))
        # The first orders fail more often, so that there is something to see at once.
        if number % (one_in if number < HISTORY_ORDERS + 25 else one_in * 10):
            return False
        tries[event.event_id] += 1
        return tries[event.event_id] <= times

    quickly = Retry(attempts=ATTEMPTS, first_delay=dt.timedelta(milliseconds=200))

    @app.subscriber("stock", retry=Retry(give_up_on=[LookupError]))
    def reserve(event: OrderPlaced) -> None:
        if fails(event, one_in=13, times=math.inf):
            raise LookupError(f"no shelf for {event.sku}")

    @app.subscriber("billing", retry=quickly)
    def invoice(event: OrderPlaced | OrderPaid | OrderPacked | OrderShipped) -> None:
        if isinstance(event, OrderPaid) and fails(event, one_in=6):
            raise TimeoutError(f"no response after {chance.randrange(5000, 5100)} ms")

    @app.subscriber("carrier", retry=Retry(first_delay=dt.timedelta(minutes=1)))
    def book(event: OrderPacked | OrderShipped) -> None:
        if isinstance(event, OrderPacked) and fails(event, one_in=11):
            raise ConnectionError(f"HTTP 503 for {event.aggregate_id}")


def subscribe_mail_and_search(app: Application[sa.Engine]) -> None:
    """Subscribe a handler that an outage pauses, and one that never fails."""
    mail_returns_at = time.monotonic() + 120

    @app.subscriber("mail", retry=Retry(pause_on=[ConnectionRefusedError]))
    def notify(_event: OrderShipped) -> None:
        if time.monotonic() < mail_returns_at:
            raise ConnectionRefusedError("the mail server is down for two minutes")

    @app.subscriber("search", batch_size=100)
    def index(_events: list[OrderPlaced | OrderShipped]) -> None:
        pass


def add_history(app: Application[sa.Engine]) -> None:
    """Store orders and backdate their events as sent, so that the charts are not empty."""
    with app.session() as session:
        session.add_all(Order.fulfil(number) for number in range(HISTORY_ORDERS))
        session.commit()
    outbox, now = app.store.table, app.operations.database_time().replace(tzinfo=None)
    rows = []
    for index in range(HISTORY_ORDERS * 4):
        share = 1 - index / (HISTORY_ORDERS * 4)
        stored = now - HISTORY * (share + 0.022 * math.sin(share * 4 * math.pi))
        latency = chance.lognormvariate(-3.6, 0.5) * (1 + 5 * math.exp(-((share * 20 - 8) ** 2)))
        sent = stored + dt.timedelta(seconds=latency)
        rows.append({"row": index + 1, "created_at": stored, "sent_at": sent, "status": "SENT"})
    with app.engine.begin() as connection:
        connection.execute(sa.update(outbox).where(outbox.c.id == sa.bindparam("row")), rows)


def take_orders(app: Application[sa.Engine], stop: threading.Event) -> None:
    for number in itertools.count(HISTORY_ORDERS):
        with app.session() as session:
            session.add(Order.fulfil(number))
            session.commit()
        if stop.wait(0 if number < HISTORY_ORDERS + 25 else chance.uniform(0.5, 3)):
            return


def main(folder: Path, port: int) -> None:
    engine = sa.create_engine(f"sqlite:///{folder / 'shop.db'}")
    app = Application(
        engine,
        metadata=Base.metadata,
        events=[OrderPlaced, OrderPaid, OrderPacked, OrderShipped],
        roles=[],
        source="shop",
        durable=True,
    )
    Base.metadata.create_all(engine)
    subscribe(app)
    subscribe_mail_and_search(app)
    add_history(app)
    stop = threading.Event()
    traffic = threading.Thread(target=take_orders, args=(app, stop))
    app.start(roles="write,relay,consume")
    traffic.start()
    try:
        serve(
            app,
            actor="demo",
            port=port,
            on_listening=lambda url: print(f"Open {url}\nPress Ctrl-C to stop.", flush=True),
        )
    finally:
        stop.set()
        traffic.join()
        app.shutdown()
        engine.dispose()


if __name__ == "__main__":
    logging.getLogger("pragmatic_ddd").setLevel(logging.CRITICAL)  # the console shows the failures
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        try:
            main(Path(temporary), port=int(sys.argv[1]) if sys.argv[1:] else 0)
        except ConfigurationError as error:
            sys.exit(f"error: {error}")
        except KeyboardInterrupt:
            pass
