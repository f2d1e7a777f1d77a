"""The web console for the checkout example on SQLite, with live traffic and some failures.

Run it with `make demo-console`, or as `python -m examples.console_demo [PORT]`.
"""

import asyncio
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
from collections.abc import Sequence
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.event import listens_for
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.checkout.composition_root import create_app
from examples.checkout.contracts import PaymentRequested
from examples.checkout.database import metadata
from examples.checkout.orders.domain import (
    Checkout,
    Order,
    OrderEvent,
    OrderLineAdded,
    OrderShipped,
    OrderSubmitted,
)
from examples.checkout.payments import Payment
from examples.checkout.settings import Settings
from examples.demo import TEACUPS
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application, AsyncUnitOfWork, Retry
from pragmatic_ddd_console.server import serve

ATTEMPTS = 3
HISTORY_ORDERS = 300
FIRST_ORDERS = 7
HISTORY = dt.timedelta(minutes=15)
chance = random.Random(7)  # noqa: S311  # sample data


def one_in(count: int, order_id: str) -> bool:
    """Select some orders, and more of the first ones, so that there is something to see at once."""
    number = int(order_id.removeprefix("order-")) - HISTORY_ORDERS
    return number % (count if number <= FIRST_ORDERS else count * 5) == 0


def new_order(number: int) -> Order:
    order = Order.place(f"order-{number}", f"customer-{chance.randrange(100)}", [TEACUPS])
    order.add_line(TEACUPS)
    address = "PO Box 7" if one_in(4, order.id) else "1 Main Street. Ring <b>twice</b>"
    order.submit(address, pay_within=dt.timedelta(minutes=30))
    return order


async def place_orders(numbers: Sequence[int], work: AsyncUnitOfWork) -> None:
    for number in numbers:
        work.add(new_order(number))


async def pay(event: PaymentRequested, work: AsyncUnitOfWork) -> None:
    """Play the customers. Some never pay, so their sagas wait for the timeout."""
    if not one_in(5, event.aggregate_id):
        (await work.get(Payment, event.aggregate_id)).receive()


def add_failures(app: Application[AsyncEngine]) -> None:
    """Make some sagas get stuck, and add subscribers that fail in different ways."""
    tries: collections.Counter[str] = collections.Counter()
    quickly = Retry(attempts=ATTEMPTS, first_delay=dt.timedelta(milliseconds=200))
    mail_returns_at = time.monotonic() + 120

    @listens_for(Checkout, "before_update")
    def break_saga(_mapper: object, _connection: object, saga: Checkout) -> None:
        if saga.is_paid and one_in(7, saga.id):
            raise ValueError(f"no tax rate for {saga.id}")

    @app.subscriber("stock", retry=Retry(give_up_on=[LookupError]))
    def reserve(event: OrderSubmitted) -> None:
        if one_in(3, event.aggregate_id):
            raise LookupError(f"no shelf for {TEACUPS.sku}")

    @app.subscriber("billing", retry=quickly)
    def invoice(event: OrderEvent) -> None:
        if isinstance(event, OrderLineAdded) and one_in(2, event.aggregate_id):
            tries[event.event_id] += 1
            if tries[event.event_id] <= ATTEMPTS:  # a replay succeeds
                raise TimeoutError(f"no response after {chance.randrange(5000, 5100)} ms")

    @app.subscriber("mail", retry=Retry(pause_on=[ConnectionRefusedError]))
    def notify(_event: OrderShipped) -> None:
        if time.monotonic() < mail_returns_at:
            raise ConnectionRefusedError("the mail server is down for two minutes")


def handled_by_billing(app: Application[AsyncEngine]) -> sa.Insert:
    """Return a statement that records every event in the outbox as handled when it was sent."""
    outbox = app.store.table.c
    deliveries = app.subscribers.tables.deliveries
    constants = {"consumer_group": app.subscribers.group, "subscriber": "billing", "status": "DONE"}
    unused = {"topic": "", "queue_key": "", "takeovers": 0, "is_started": 0}
    copied = [column for column in outbox if column.name in deliveries.c]
    values = {
        **{column.name: column for column in copied},
        **{name: sa.literal(value) for name, value in (constants | unused).items()},
        "status_at": outbox.sent_at,
    }
    return deliveries.insert().from_select(list(values), sa.select(*values.values()))


async def add_history(app: Application[AsyncEngine]) -> None:
    """Store orders and backdate their events as handled, so that the charts are not empty."""
    await app.execute(place_orders, range(HISTORY_ORDERS))
    outbox, now = app.store.table, dt.datetime.now(dt.UTC).replace(tzinfo=None)
    rows = []
    for index in range(HISTORY_ORDERS * 3):
        share = 1 - index / (HISTORY_ORDERS * 3)
        stored = now - HISTORY * (share + 0.022 * math.sin(share * 4 * math.pi))
        latency = chance.lognormvariate(-3.6, 0.5) * (1 + 5 * math.exp(-((share * 20 - 8) ** 2)))
        sent = stored + dt.timedelta(seconds=latency)
        rows.append({"row": index + 1, "created_at": stored, "sent_at": sent, "status": "SENT"})
    by_id = sa.update(outbox).where(outbox.c.id == sa.bindparam("row"))
    async with app.engine.begin() as connection:
        await connection.execute(by_id, rows)
        await connection.execute(handled_by_billing(app))


async def prepare(app: Application[AsyncEngine]) -> None:
    app.subscriber("customers", depends_on=["payments"])(pay)
    add_failures(app)
    async with app.engine.begin() as connection:
        # In WAL mode, the console's queries and the traffic do not block each other.
        await connection.exec_driver_sql("PRAGMA journal_mode = WAL")
        await connection.run_sync(metadata.create_all)
    await asyncio.to_thread(app.migrate)  # or the start would take the history for earlier data
    await add_history(app)
    await app.engine.dispose()  # the next event loop opens its own connections


async def take_orders(
    app: Application[AsyncEngine], started: threading.Event, stop: threading.Event
) -> None:
    async with app.lifespan():
        started.set()
        for number in itertools.count(1):
            await app.execute(place_orders, [HISTORY_ORDERS + number])
            await asyncio.to_thread(app.wait_until_idle)  # do not overload a slow machine
            delay = 0 if number < FIRST_ORDERS else chance.uniform(1, 3)
            if await asyncio.to_thread(stop.wait, delay):
                return


def main(folder: Path, port: int) -> None:
    app = create_app(Settings(database_url=f"sqlite+aiosqlite:///{folder}/shop.db?timeout=30"))
    asyncio.run(prepare(app))
    started, stop = threading.Event(), threading.Event()
    traffic = threading.Thread(target=asyncio.run, args=[take_orders(app, started, stop)])
    traffic.start()
    try:
        assert started.wait(60)
        serve(
            app,
            actor="demo",
            port=port,
            on_listening=lambda url: print(f"Open {url}\nPress Ctrl-C to stop.", flush=True),
        )
    finally:
        stop.set()
        traffic.join()


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # the console shows the failures
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as temporary:
        try:
            main(Path(temporary), port=int(sys.argv[1]) if sys.argv[1:] else 0)
        except ConfigurationError as error:
            sys.exit(f"error: {error}")
        except KeyboardInterrupt:
            pass
