"""Creates the application of one process, which runs one service or all three."""

from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from examples.checkout import contracts, payments, shipping
from examples.checkout.database import metadata
from examples.checkout.orders import domain
from examples.checkout.orders.infrastructure import subscribers
from examples.checkout.orders.infrastructure.mapping import map_orders
from examples.checkout.settings import Settings
from pragmatic_ddd_app import Application

ROUTERS = {"orders": subscribers.router, "payments": payments.router, "shipping": shipping.router}


def create_app(settings: Settings | None = None) -> Application[AsyncEngine]:
    """Return the application, without starting it. Settings default to the environment."""
    settings = settings or Settings.from_environment()
    map_orders()
    app = Application(
        create_async_engine(settings.database_url),
        metadata=metadata,
        events=[*contracts.EVENTS, *domain.EVENTS, domain.PaymentOverdue],
        broker=settings.broker_url,
        topic=settings.topic if settings.broker_url else None,
        group=f"{settings.topic}-{settings.service}" if settings.broker_url else None,
        source="shop",
        roles=settings.roles,
        durable=True,
        routers=[router for name, router in ROUTERS.items() if settings.runs(name)],
    )
    if settings.runs("orders"):
        has_one_writer = app.engine.dialect.name == "sqlite"
        app.saga(
            domain.Checkout,
            topic={domain.PaymentOverdue: None},  # a timeout comes from no topic
            concurrency=1 if has_one_writer else 4,
        )
    return app
