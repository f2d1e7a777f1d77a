"""The HTTP API: `uvicorn --factory examples.checkout.api:create_api`."""

from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.checkout.api import orders, payments
from examples.checkout.api.errors import STATUS_OF, error_response
from examples.checkout.composition_root import create_app
from examples.checkout.settings import Settings
from pragmatic_ddd_app import Application


def create_api(app: Application[AsyncEngine] | None = None) -> FastAPI:
    """Return the ASGI application, whose lifespan starts and stops the relay and subscribers."""
    settings = Settings.from_environment()
    app = app or create_app(settings)
    api = FastAPI(title="Checkout", lifespan=app.lifespan)
    api.state.app = app
    if settings.runs("orders"):
        api.include_router(orders.router)
    if settings.runs("payments"):
        api.include_router(payments.router)
    for error_type in STATUS_OF:
        api.add_exception_handler(error_type, error_response)
    return api
