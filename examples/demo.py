"""`make demo`: event delivery in normal operation, in a broker outage and after handler errors.

Runs the outbox, the eager publisher and a relay on a SQLite file. An in-process event manager
simulates the broker. Each step verifies the states that it prints.
"""

import datetime as dt
import logging
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from examples.order_service.domain import EVENTS, Money, Order, OrderedItem, OrderPlaced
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
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyUnitsOfWork,
    create_sqlite_engine,
)

TIMEOUT = dt.timedelta(seconds=20)
# Short intervals keep the demo fast. Start from the defaults in production.
CONFIG = OutboxRelayConfig(
    poll_interval=dt.timedelta(milliseconds=200),
    grace=dt.timedelta(seconds=10),
    lease=dt.timedelta(seconds=10),
    max_attempts=3,
    backoff_base=dt.timedelta(milliseconds=50),
    backoff_cap=dt.timedelta(milliseconds=200),
)


@attrs.define
class SimulatedBroker:
    """A broker that can go down or delay its acknowledgements. Records confirmed messages."""

    inner: IStoredEventPublisher
    is_up: bool = True
    responding: threading.Event = attrs.field(factory=threading.Event)
    confirmed: list[OutboxMessage] = attrs.field(factory=list)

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
        receipt = self.inner.publish_stored(message)
        self.confirmed.append(message)
        return receipt


@attrs.define
class Warehouse:
    """A subscriber that fails for products without a shelf."""

    shelves: set[str]

    def take_order(self, placed: OrderPlaced) -> None:
        for item in placed.items:
            if item.sku not in self.shelves:
                raise LookupError(f"no shelf for {item.sku!r}")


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
    units_of_work: SqlAlchemyUnitsOfWork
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


def wait_for(read: Callable[[], list[Row]], matches: Callable[[list[Row]], bool]) -> list[Row]:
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


def subscriber_failure(shop: Shop, store: SqlAlchemyOutboxStore) -> None:
    print("4. A subscriber fails: the warehouse has no shelf for teapots or unicorns.")
    print(f"   After {CONFIG.max_attempts} attempts, those events become dead letters (FAILED).")
    print("   Later events for the same orders wait. Other orders are not affected.\n")
    shop.place("order-4", "teapot")
    shop.place("order-5", "unicorn")
    shop.place("order-6", "teacup")
    for order_id in ("order-4", "order-5", "order-6"):
        shop.pay(order_id)
    shop.show_when("FAILED", "FAILED", "SENT", "PENDING", "PENDING", "SENT")
    assert [entry.attempts for entry in store.list_failed()] == [CONFIG.max_attempts] * 2


def resolve_dead_letters(shop: Shop, warehouse: Warehouse, store: SqlAlchemyOutboxStore) -> None:
    print("5. An operator lists the dead letters with list_failed():\n")
    teapot, unicorn = store.list_failed()
    for entry in (teapot, unicorn):
        reason = str(entry.last_error).rpartition("LookupError: ")[2]
        print(f"      {entry.message.aggregate_id}: {reason}")
    print("\n   The operator adds a teapot shelf, replays the first event and skips the")
    print("   second. The events that were waiting are then sent.\n")
    warehouse.shelves.add("teapot")
    store.replay([teapot.message.message_id])
    store.skip([unicorn.message.message_id], by="operator", reason="there are no unicorns")
    shop.show_when("SENT", "SKIPPED", "SENT", "SENT", "SENT", "SENT")


def verify_delivery_order(broker: SimulatedBroker) -> None:
    positions: dict[str, list[tuple[int | None, int]]] = {}
    for message in broker.confirmed:
        position = message.aggregate_version, message.event_index
        positions.setdefault(message.aggregate_id, []).append(position)
    assert all(seen == sorted(set(seen)) for seen in positions.values())
    print(f"The broker confirmed {len(broker.confirmed)} events for {len(positions)} orders.")
    print("There were no duplicates, and each order's events arrived in commit order.")


def main(folder: Path) -> None:
    logging.basicConfig(handlers=[logging.NullHandler()])  # keep logs out of the demo output
    map_orders()
    engine = create_sqlite_engine(folder / "shop.db")
    metadata.create_all(engine)
    event_types = EventTypeRegistry(*EVENTS)
    serializer = OrjsonEventSerializer(event_types)
    store = SqlAlchemyOutboxStore(engine, outbox_message)
    warehouse = Warehouse(shelves={"teacup", "saucer"})
    events = InMemoryEventManager(serializer, longest_call=dt.timedelta(seconds=5))
    events.register_subscriber("warehouse", OrderPlaced, warehouse.take_order)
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
        subscriber_failure(shop, store)
        resolve_dead_letters(shop, warehouse, store)
    verify_delivery_order(broker)
    engine.dispose()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
