"""`make demo`: the checkout example on a SQLite file. Each step verifies what it prints."""

import asyncio
import datetime as dt
import logging
import tempfile
from pathlib import Path

import attrs
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.checkout.composition_root import create_app
from examples.checkout.contracts import PaymentRefunded
from examples.checkout.database import metadata
from examples.checkout.orders.domain import Money, Order, OrderedItem
from examples.checkout.payments import Payment, record_payment
from examples.checkout.settings import Settings
from pragmatic_ddd_app import Application, AsyncUnitOfWork, DomainEvent, Retry

TEACUPS = OrderedItem(sku="teacup", quantity=2, unit_price=Money.of("12.50 EUR"))


async def place_and_submit(
    order_id: str, address: str, pay_within: dt.timedelta, work: AsyncUnitOfWork
) -> None:
    order = Order.place(order_id, "customer-1", [TEACUPS])
    order.submit(address, pay_within)
    work.add(order)


@attrs.define
class Shop:
    """Plays the customers, and the bank that pays out refunds."""

    app: Application[AsyncEngine]
    is_bank_up: bool = True
    events: list[DomainEvent] = attrs.field(factory=list)
    paid_out: list[str] = attrs.field(factory=list)

    async def order(self, order_id: str, address: str, seconds_to_pay: int = 1800) -> None:
        pay_within = dt.timedelta(seconds=seconds_to_pay)
        await self.app.execute(place_and_submit, order_id, address, pay_within)
        await self.idle()

    async def pay(self, order_id: str) -> None:
        await self.app.execute(record_payment, order_id)
        await self.idle()

    async def pay_out(self, event: PaymentRefunded) -> None:
        if not self.is_bank_up:
            raise ConnectionError("the bank is unreachable")
        self.paid_out.append(event.aggregate_id)

    async def idle(self) -> None:
        assert await asyncio.to_thread(self.app.wait_until_idle, dt.timedelta(seconds=30))

    async def expect(self, order_id: str, *, order: str, payment: str) -> None:
        await self.idle()
        async with self.app.unit_of_work() as work:
            assert (await work.get(Order, order_id)).status == order
            assert (await work.get(Payment, order_id)).status == payment
        for event in sorted(self.events, key=lambda event: event.occurred_at):
            print(f"   {order_id}  {event.event_type}  {getattr(event, 'reason', '')}".rstrip())
        self.events.clear()
        print(f"   => order {order}, payment {payment}\n")


async def play(shop: Shop) -> None:
    print("1. A checkout. A saga requests the payment, and then the shipment.")
    await shop.order("order-1", "1 Main Street")
    await shop.pay("order-1")
    await shop.expect("order-1", order="shipped", payment="received")

    print("2. A compensation. Shipping rejects the address, so the payment is refunded.")
    await shop.order("order-2", "PO Box 7")
    await shop.pay("order-2")
    await shop.expect("order-2", order="cancelled", payment="refunded")

    print("3. A timeout. The customer has one second to pay, and does not.")
    await shop.order("order-3", "1 Main Street", seconds_to_pay=1)
    await asyncio.sleep(1)
    await shop.expect("order-3", order="cancelled", payment="cancelled")

    print("4. The money arrives after the timeout, and is refunded too.")
    shop.is_bank_up = False
    await shop.pay("order-3")
    await shop.expect("order-3", order="cancelled", payment="refunded")

    print("5. The subscriber that pays out refunds has failed. An operator replays the event.")
    bank = shop.app.subscribers.named("bank")
    (letter,) = await asyncio.to_thread(lambda: list(bank.dead_letters()))
    print(f"   {letter.aggregate_id}  dead letter: {letter.error}")
    shop.is_bank_up = True
    await asyncio.to_thread(bank.replay, [letter.message_id])
    await shop.idle()
    assert shop.paid_out == ["order-2", "order-3"]
    print("   => each refund was paid out once")


async def main(folder: Path) -> None:
    app = create_app(Settings(database_url=f"sqlite+aiosqlite:///{folder}/shop.db"))
    shop = Shop(app)
    app.subscriber("printer", event_type=DomainEvent)(shop.events.append)
    app.subscriber("bank", retry=Retry(attempts=1))(shop.pay_out)
    async with app.engine.begin() as connection:
        await connection.run_sync(metadata.create_all)
    async with app.lifespan():
        await play(shop)


if __name__ == "__main__":
    logging.basicConfig(handlers=[logging.NullHandler()])  # keep logs out of the demo output
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
