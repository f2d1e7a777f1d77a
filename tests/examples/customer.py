"""Submits or pays orders until SIGTERM. It stands in for the API, which .venv-grpc cannot run."""

import asyncio
import signal

import sqlalchemy as sa

from examples.checkout.composition_root import create_app
from examples.checkout.orders.domain import Money, Order, OrderedItem
from examples.checkout.payments import Payment
from examples.checkout.settings import Settings
from pragmatic_ddd.domain import uuid7_text

TEACUP = OrderedItem(sku="teacup", quantity=2, unit_price=Money.of("12.50 EUR"))


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    settings = Settings.from_environment()
    app = create_app(settings)
    async with app.lifespan():
        while not stop.is_set():
            async with app.session() as session, session.begin():
                if settings.runs("orders"):
                    order = Order.place(uuid7_text(), "ann", [TEACUP])
                    order.submit("1 Main Street", settings.payment_timeout)
                    session.add(order)
                else:
                    for payment in await session.scalars(sa.select(Payment)):
                        payment.receive()
            await asyncio.sleep(0.5)


if __name__ == "__main__":
    asyncio.run(main())
