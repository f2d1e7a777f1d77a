"""The order service's routes. Each turns a request into a command or a query."""

from typing import Annotated

from fastapi import APIRouter, Query

from examples.checkout.api.dependencies import App
from examples.checkout.api.schemas import (
    Cancellation,
    Destination,
    Id,
    Item,
    NewOrder,
    OrderPage,
    OrderView,
)
from examples.checkout.orders.application import commands
from examples.checkout.orders.application.order_list import summary_of
from examples.checkout.orders.domain import Order
from examples.checkout.orders.infrastructure.order_list import SqlAlchemyOrderList
from pragmatic_ddd.ports import PageRequest

router = APIRouter()


@router.post("/orders", status_code=201)
async def place_order(body: NewOrder, app: App) -> OrderView:
    items = tuple(item.to_domain() for item in body.items)
    command = commands.PlaceOrder(customer_id=body.customer_id, items=items)
    return _view(await app.execute(commands.place_order, command))


@router.get("/orders/{order_id}")
async def get_order(order_id: Id, app: App) -> OrderView:
    async with app.unit_of_work() as work:  # a query needs no command
        return _view(await work.get(Order, order_id))


@router.post("/orders/{order_id}/lines")
async def add_line(order_id: Id, body: Item, app: App) -> OrderView:
    command = commands.AddLine(order_id=order_id, item=body.to_domain())
    return _view(await app.execute(commands.add_line, command))


@router.post("/orders/{order_id}/checkout")
async def submit(order_id: Id, body: Destination, app: App) -> OrderView:
    command = commands.SubmitOrder(order_id=order_id, address=body.address)
    return _view(await app.execute(commands.submit_order, command))


@router.post("/orders/{order_id}/cancellation")
async def cancel(order_id: Id, body: Cancellation, app: App) -> OrderView:
    command = commands.CancelOrder(order_id=order_id, reason=body.reason)
    return _view(await app.execute(commands.cancel_order, command))


@router.delete("/customers/{customer_id}")
async def close_account(customer_id: Id, app: App) -> dict[str, int]:
    return {"cancelled_orders": await app.execute(commands.close_account, customer_id)}


@router.get("/customers/{customer_id}/orders")
async def list_orders(
    customer_id: Id,
    app: App,
    page: Annotated[int, Query(ge=1, le=10_000)] = 1,
    size: Annotated[int, Query(ge=1, le=100)] = 20,
) -> OrderPage:
    """List a customer's orders, newest first. The latest changes may not appear yet."""
    request = PageRequest(number=page, size=size)
    async with app.engine.connect() as connection:
        found = await connection.run_sync(
            lambda bind: SqlAlchemyOrderList(bind).page(customer_id, request)
        )
    return OrderPage(orders=[OrderView.of(row) for row in found.rows], total=found.total)


def _view(order: Order) -> OrderView:
    return OrderView.of(summary_of(order))
