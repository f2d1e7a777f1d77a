"""Creates the application, which wires the outbox, the broker and the subscribers."""

from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from examples.order_service.domain import EVENTS
from examples.order_service.infrastructure.mapping import map_orders
from examples.order_service.infrastructure.subscribers import router
from examples.order_service.infrastructure.tables import metadata
from examples.order_service.settings import Settings
from pragmatic_ddd_app import Application


def create_app(settings: Settings | None = None) -> Application[AsyncEngine]:
    """Return the application, without starting it. Settings default to the environment."""
    settings = settings or Settings.from_environment()
    map_orders()
    return Application(
        create_async_engine(settings.database_url),
        metadata=metadata,
        events=EVENTS,
        broker=settings.broker_url,
        topic=settings.topic if settings.broker_url else None,
        group=settings.consumer_group if settings.broker_url else None,
        roles=settings.roles,
        durable=True,
        routers=[router],
    )
