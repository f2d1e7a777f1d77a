"""The HTTP API: `uvicorn --factory examples.order_service.api:create_api`."""

from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.order_service.api.errors import STATUS_OF, error_response
from examples.order_service.api.routes import router
from examples.order_service.composition_root import create_app
from pragmatic_ddd_app import Application


def create_api(app: Application[AsyncEngine] | None = None) -> FastAPI:
    """Return the ASGI application, whose lifespan starts and stops the relay and subscribers."""
    app = app or create_app()
    api = FastAPI(title="Order service", lifespan=app.lifespan)
    api.state.app = app
    api.include_router(router)
    for error_type in STATUS_OF:
        api.add_exception_handler(error_type, error_response)
    return api
