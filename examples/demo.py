"""`make demo`: event delivery in normal operation, in a broker outage and after handler errors.

Runs on a SQLite file. Steps 1 to 3 wire the outbox by hand, around a simulated broker. Steps 4 and
5 use an ``Application`` with durable subscribers. Each step verifies the states that it prints.
"""

import datetime as dt
import logging
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from examples.order_service.domain import EVENTS, Money, Order, OrderedItem, OrderPaid, OrderPlaced
from examples.order_service.infrastructure.mapping import map_orders
from examples.order_service.infrastructure.tables import metadata, outbox_message
from pragmatic_ddd.application.outbox import (
    BrokerHealth,
    EagerOutboxPublisher,
    EventEncoding,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd.ports import IStoredEventPublisher, OutboxMessage, Receipt
from pragmatic_ddd_app import Application, Retry
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyUnitOfWork,
    SqlAlchemyUnitsOfWork,
    create_sqlite_engine,
)
from pragmatic_ddd_sqlalchemy.operations import MessageFilter

T = TypeVar("T")

TIMEOUT = dt.timedelta(seconds=20)
# Short intervals keep the demo fast. Start from the defaults in production.
CONFIG = OutboxRelayConfig(
    poll_interval=dt.timedelta(milliseconds=200),
    grace=dt.timedelta(seconds=10),
    lease=dt.timedelta(seconds=10),
    backoff_base=dt.timedelta(milliseconds=50),
    backoff_cap=dt.timedelta(milliseconds=200),
)
RETRY = Retry(attempts=3, first_delay=dt.timedelta(milliseconds=50))


@attrs.define
class SimulatedBroker:
    """A broker that can go down or delay its acknowledgements."""

    inner: IStoredEventPublisher
    is_up: bool = True
    responding: threading.Event = attrs.field(factory=threading.Event)

    @property
    def longest_call(self) -> dt.timedelta:
        return self.inner.longest_call

    @property
    def side_by_side(self) -> int:
        return self.inner.side_by_side

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        if not self.is_up:
            raise BrokerUnavailableError(message.message_id, message.event_type, "broker is down")
        self.responding.wait(self.longest_call.total_seconds())
        return self.inner.publish_stored(message)


@attrs.define
class Warehouse:
    """A subscriber that fails for products without a shelf."""

    shelves: set[str]
    handled: list[OrderPlaced | OrderPaid] = attrs.field(factory=list)

    def handle(self, event: OrderPlaced | OrderPaid) -> None:
        for item in event.items if isinstance(event, OrderPlaced) else ():
            if item.sku not in self.shelves:
                raise LookupError(f"no shelf for {item.sku!r}")
        self.handled.append(event)


@attrs.frozen
class Row:
    """The outbox columns that the demo prints."""

    id: int
    aggregate_id: str
    event_type: str
    status: str
    attempts: int


@attrs.define(kw_only=True)
class Shop:
    """Places and pays orders, and prints their outbox rows."""

    engine: sa.Engine
    units_of_work: Callable[[], SqlAlchemyUnitOfWork]
    shown: int = 0

    def place(self, order_id: str, sku: str) -> None:
        item = OrderedItem(sku=sku, quantity=2, unit_price=Money.of("12.50 EUR"))
        with self.units_of_work() as work:
            work.add(Order.place(order_id, "customer-1", [item]))
            work.commit()

    def pay(self, order_id: str) -> None:
        with self.units_of_work() as work:
            work.get(Order, order_id).pay(f"payment of {order_id}")
            work.commit()

    def rows(self) -> list[Row]:
        column = outbox_message.c
        columns = [column[name] for name in attrs.fields_dict(Row)]
        statement = sa.select(*columns).where(column.id > self.shown).order_by(column.id)
        with self.engine.connect() as connection:
            return [Row(*row) for row in connection.execute(statement)]

    def show_when(self, *expected: str, in_any_order: bool = False) -> list[Row]:
        """Wait until the rows have these states, then print them."""

        def matches(rows: list[Row]) -> bool:
            states = [row.status for row in rows]
            return states == list(expected) or (in_any_order and sorted(states) == sorted(expected))

        rows = wait_for(self.rows, matches)
        print(f"   {'id':>4}  {'order':9} {'event':20} {'status':10} attempts")
        for row in rows:
            print(
                f"   {row.id:>4}  {row.aggregate_id:9} {row.event_type:20} {row.status:10} "
                f"{row.attempts:>8}"
            )
        print()
        return rows

    def hide_shown_rows(self) -> None:
        """Exclude the existing rows from later tables."""
        self.shown = max(row.id for row in self.rows())


def wait_for(read: Callable[[], T], matches: Callable[[T], bool]) -> T:
    deadline = time.monotonic() + TIMEOUT.total_seconds()
    while not matches(seen := read()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"the rows did not reach the expected states: {seen}")
        time.sleep(0.02)
    return seen


def normal_operation(shop: Shop) -> None:
    print("1. Normal operation. Each order and its events are saved in one transaction.")
    print("   The eager publisher sends the events right after the commit.\n")
    shop.place("order-1", "teacup")
    shop.place("order-2", "saucer")
    shop.pay("order-1")
    shop.show_when("SENT", "SENT", "SENT")
    shop.hide_shown_rows()


def broker_outage(shop: Shop, broker: SimulatedBroker) -> None:
    print("2. The broker goes down. Orders still commit, and their events stay PENDING.")
    print("   An outage does not use up delivery attempts.\n")
    broker.is_up = False
    shop.place("order-3", "teacup")
    shop.pay("order-2")
    shop.pay("order-3")
    rows = shop.show_when("PENDING", "PENDING", "PENDING")
    assert [row.attempts for row in rows] == [0, 0, 0]


def broker_recovery(shop: Shop, broker: SimulatedBroker) -> None:
    print("3. The broker recovers. The relay claims one row (PROCESSING) and sends it as")
    print("   a probe. When that succeeds, it sends the rest.\n")
    broker.responding.clear()
    broker.is_up = True
    shop.show_when("PENDING", "PENDING", "PROCESSING", in_any_order=True)
    broker.responding.set()
    shop.show_when("SENT", "SENT", "SENT")
    shop.hide_shown_rows()


def show_deliveries(app: Application[sa.Engine], *expected: str) -> None:
    """Wait until billing has finished and the warehouse has these states, then print both."""

    def states(name: str) -> dict[tuple[str, int | None, str], str]:
        entries = app.subscribers.named(name).search().entries
        messages = ((one.message, one.status) for one in entries)
        return {(m.aggregate_id, m.aggregate_version, m.event_type): s for m, s in messages}

    def wait(name: str, wanted: tuple[str, ...]) -> dict[tuple[str, int | None, str], str]:
        return wait_for(lambda: states(name), lambda it: tuple(map(it.get, sorted(it))) == wanted)

    warehouse, billing = wait("warehouse", expected), wait("billing", ("DONE",) * len(expected))
    print(f"         {'order':9} {'event':20} {'warehouse':10} billing")
    for key in sorted(warehouse):
        order_id, _, event_type = key
        print(f"         {order_id:9} {event_type:20} {warehouse[key]:10} {billing[key]}")
    print()


def subscriber_failure(app: Application[sa.Engine]) -> None:
    print("4. A durable subscriber fails: the warehouse has no shelf for teapots or unicorns.")
    print(f"   After {RETRY.attempts} attempts, those events become dead letters (FAILED).")
    print("   Its later events for those orders wait. Other orders and subscribers continue.\n")
    shop = Shop(engine=app.engine, units_of_work=app.unit_of_work)
    for order_id, sku in [("order-4", "teapot"), ("order-5", "unicorn"), ("order-6", "teacup")]:
        shop.place(order_id, sku)
        shop.pay(order_id)
    show_deliveries(app, "FAILED", "PENDING", "FAILED", "PENDING", "DONE", "DONE")


def resolve_dead_letters(app: Application[sa.Engine], warehouse: Warehouse) -> None:
    print("5. An operator lists the warehouse's dead letters:\n")
    deliveries = app.subscribers.named("warehouse")
    for letter in sorted(deliveries.dead_letters(), key=lambda one: one.aggregate_id):
        print(f"         {letter.aggregate_id}: {letter.error}")
    print("\n   The operator adds a teapot shelf, replays the first event and skips the")
    print("   second. The events that were waiting are then handled.\n")
    warehouse.shelves.add("teapot")
    deliveries.replay(MessageFilter(error="teapot"))
    deliveries.skip(MessageFilter(error="unicorn"), by="operator", reason="there are no unicorns")
    show_deliveries(app, "DONE", "DONE", "SKIPPED", "DONE", "DONE", "DONE")


def verify_delivery_order(warehouse: Warehouse) -> None:
    versions: dict[str, list[int]] = {}
    for event in warehouse.handled:
        versions.setdefault(event.aggregate_id, []).append(event.aggregate_version or 0)
    assert all(seen == sorted(set(seen)) for seen in versions.values())
    print(f"The warehouse handled {len(warehouse.handled)} events for {len(versions)} orders.")
    print("There were no duplicates, and each order's events arrived in commit order.")


def show_publishing(engine: sa.Engine, warehouse: Warehouse) -> None:
    serializer = OrjsonEventSerializer(EventTypeRegistry(*EVENTS))
    store = SqlAlchemyOutboxStore(engine, outbox_message)
    events = InMemoryEventManager(serializer, longest_call=dt.timedelta(seconds=5))
    events.register_subscriber("warehouse", OrderPlaced, warehouse.handle)
    events.register_subscriber("warehouse", OrderPaid, warehouse.handle)
    broker = SimulatedBroker(events)
    broker.responding.set()
    health = BrokerHealth()
    relay = OutboxRelay(store=store, publisher=broker, config=CONFIG, health=health)
    eager = EagerOutboxPublisher(
        store=store, publisher=broker, config=CONFIG, health=health, wake_relay=relay.wake
    )
    sessions = orm.sessionmaker(engine)
    encoding = EventEncoding(serializer=serializer)
    SqlAlchemyOutbox(store=store, encoding=encoding, eager=eager).attach(sessions)
    shop = Shop(engine=engine, units_of_work=SqlAlchemyUnitsOfWork(sessions))

    with events, relay, eager:
        normal_operation(shop)
        broker_outage(shop, broker)
        broker_recovery(shop, broker)


def show_subscribers(engine: sa.Engine, warehouse: Warehouse) -> None:
    app = Application(engine, metadata=metadata, events=EVENTS, durable=True)
    app.subscriber("warehouse", retry=RETRY)(warehouse.handle)
    app.subscriber("billing", event_type=OrderPlaced | OrderPaid)(lambda _: None)
    with app:
        subscriber_failure(app)
        resolve_dead_letters(app, warehouse)


def main(folder: Path) -> None:
    logging.basicConfig(handlers=[logging.NullHandler()])  # keep logs out of the demo output
    map_orders()
    engine = create_sqlite_engine(folder / "shop.db")
    metadata.create_all(engine)
    warehouse = Warehouse(shelves={"teacup", "saucer"})
    show_publishing(engine, warehouse)
    show_subscribers(engine, warehouse)
    verify_delivery_order(warehouse)
    engine.dispose()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
