"""What FastAPI passes to the routes."""

from typing import Annotated

from fastapi import Depends, Request
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.checkout.orders.application import OrderService
from examples.checkout.orders.infrastructure.order_repository import transaction
from pragmatic_ddd_app import Application


async def _app(request: Request) -> Application[AsyncEngine]:
    app: Application[AsyncEngine] = request.app.state.app
    return app


App = Annotated[Application[AsyncEngine], Depends(_app)]


async def _orders(app: App, request: Request) -> OrderService:
    return OrderService(lambda: transaction(app), request.app.state.settings.payment_timeout)


Orders = Annotated[OrderService, Depends(_orders)]
