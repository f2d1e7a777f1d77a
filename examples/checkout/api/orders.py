"""The order service's routes. Each turns a request into a command or a query."""

from typing import Annotated

from fastapi import APIRouter, Query

from examples.checkout.api.dependencies import App, Orders
from examples.checkout.api.schemas import (
    Cancellation,
    Destination,
    Id,
    Item,
    NewOrder,
    OrderPage,
    OrderView,
)
from examples.checkout.orders.application import (
    AddLine,
    CancelOrder,
    CloseAccount,
    PlaceOrder,
    SubmitOrder,
    summary_of,
)
from examples.checkout.orders.domain import Order
from examples.checkout.orders.infrastructure.order_list import SqlAlchemyOrderList
from pragmatic_ddd.ports import PageRequest

router = APIRouter()


@router.post("/orders", status_code=201)
async def place_order(body: NewOrder, orders: Orders) -> OrderView:
    items = tuple(item.to_domain() for item in body.items)
    return _view(await orders.place(PlaceOrder(customer_id=body.customer_id, items=items)))


@router.get("/orders/{order_id}")
async def get_order(order_id: Id, orders: Orders) -> OrderView:
    return _view(await orders.get(order_id))


@router.post("/orders/{order_id}/lines")
async def add_line(order_id: Id, body: Item, orders: Orders) -> OrderView:
    return _view(await orders.add_line(AddLine(order_id=order_id, item=body.to_domain())))


@router.post("/orders/{order_id}/checkout")
async def submit(order_id: Id, body: Destination, orders: Orders) -> OrderView:
    return _view(await orders.submit(SubmitOrder(order_id=order_id, address=body.address)))


@router.post("/orders/{order_id}/cancellation")
async def cancel(order_id: Id, body: Cancellation, orders: Orders) -> OrderView:
    return _view(await orders.cancel(CancelOrder(order_id=order_id, reason=body.reason)))


@router.delete("/customers/{customer_id}")
async def close_account(customer_id: Id, orders: Orders) -> dict[str, int]:
    return {"cancelled_orders": await orders.close_account(CloseAccount(customer_id=customer_id))}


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
