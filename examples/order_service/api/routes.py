"""The routes. Each turns a request into a command or a query."""

from typing import Annotated

from fastapi import APIRouter, Depends, Query, Request
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.order_service.api.schemas import (
    Cancellation,
    Id,
    Item,
    NewOrder,
    OrderPage,
    OrderView,
    Payment,
    Shipment,
)
from examples.order_service.application import (
    AddLine,
    CancelOrder,
    CloseAccount,
    OrderService,
    PayOrder,
    PlaceOrder,
    ShipOrder,
    summary_of,
)
from examples.order_service.domain import Order
from examples.order_service.infrastructure.order_list import SqlAlchemyOrderList
from examples.order_service.infrastructure.order_repository import transaction
from examples.order_service.infrastructure.packing_list import PackingList
from pragmatic_ddd.ports import PageRequest
from pragmatic_ddd_app import Application


async def _app(request: Request) -> Application[AsyncEngine]:
    app: Application[AsyncEngine] = request.app.state.app
    return app


App = Annotated[Application[AsyncEngine], Depends(_app)]


async def _orders(app: App) -> OrderService:
    return OrderService(lambda: transaction(app))


Orders = Annotated[OrderService, Depends(_orders)]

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


@router.post("/orders/{order_id}/payment")
async def pay(order_id: Id, body: Payment, orders: Orders) -> OrderView:
    return _view(await orders.pay(PayOrder(order_id=order_id, reference=body.reference)))


@router.post("/orders/{order_id}/shipment")
async def ship(order_id: Id, body: Shipment, orders: Orders) -> OrderView:
    return _view(await orders.ship(ShipOrder(order_id=order_id, tracking_code=body.tracking_code)))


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


@router.get("/packing-list")
async def list_orders_to_pack(app: App) -> list[str]:
    """List the ids of the latest orders that were paid and not cancelled."""
    async with app.session() as session:
        return list(await PackingList(session).newest(100))


def _view(order: Order) -> OrderView:
    return OrderView.of(summary_of(order))
