"""The order service's routes. Each turns a request into a command or a query."""

from typing import Annotated

from fastapi import APIRouter, HTTPException, Query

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
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError

router = APIRouter()


@router.post("/orders", status_code=201)
async def place_order(body: NewOrder, app: App) -> OrderView:
    items = tuple(item.to_domain() for item in body.items)
    try:
        return _view(await app.execute(commands.place_order, body.id, body.customer_id, items))
    except RefusedByDatabaseError as error:
        # The primary key rejects a repeated request, even a concurrent one.
        async with app.session() as session:
            if await session.get(Order, body.id) is None:
                raise
        detail = {"type": "shop.order.already-placed", "msg": "the order is already placed"}
        raise HTTPException(409, [detail]) from error


@router.get("/orders/{order_id}")
async def get_order(order_id: Id, app: App) -> OrderView:
    async with app.unit_of_work() as work:  # a query needs no command
        return _view(await work.get(Order, order_id))


@router.post("/orders/{order_id}/lines")
async def add_line(order_id: Id, body: Item, app: App) -> OrderView:
    return _view(await app.execute(commands.add_line, order_id, body.to_domain()))


@router.post("/orders/{order_id}/checkout")
async def submit(order_id: Id, body: Destination, app: App) -> OrderView:
    return _view(await app.execute(commands.submit_order, order_id, body.address))


@router.post("/orders/{order_id}/cancellation")
async def cancel(order_id: Id, body: Cancellation, app: App) -> OrderView:
    return _view(await app.execute(commands.cancel_order, order_id, body.reason))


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
    """List a customer's orders by descending id. The latest changes may not appear yet."""
    request = PageRequest(number=page, size=size)
    async with app.engine.connect() as connection:
        found = await connection.run_sync(
            lambda bind: SqlAlchemyOrderList(bind).page(customer_id, request)
        )
    return OrderPage(orders=[OrderView.of(row) for row in found.rows], total=found.total)


def _view(order: Order) -> OrderView:
    return OrderView.of(summary_of(order))
