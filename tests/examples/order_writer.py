"""Places and pays orders until SIGTERM. It stands in for the API, which .venv-grpc cannot run."""

import asyncio
import signal

from examples.order_service.application import OrderService, PayOrder, PlaceOrder
from examples.order_service.composition_root import create_app
from examples.order_service.domain import Money, OrderedItem
from examples.order_service.infrastructure.order_repository import transaction

TEACUP = OrderedItem(sku="teacup", quantity=2, unit_price=Money.of("12.50 EUR"))


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    app = create_app()
    orders = OrderService(lambda: transaction(app))
    async with app.lifespan(roles="write,relay"):
        while not stop.is_set():
            order = await orders.place(PlaceOrder(customer_id="ann", items=(TEACUP,)))
            await orders.pay(PayOrder(order_id=order.id, reference="4711"))
            await asyncio.sleep(0.2)
        assert await asyncio.to_thread(app.wait_until_idle)


if __name__ == "__main__":
    asyncio.run(main())
