"""Creates the application of one process, which runs one service or all three."""

import punq
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from examples.checkout import contracts, payments, shipping
from examples.checkout.database import metadata
from examples.checkout.orders import domain
from examples.checkout.orders.application.commands import PaymentTerms
from examples.checkout.orders.infrastructure import subscribers
from examples.checkout.orders.infrastructure.mapping import map_orders
from examples.checkout.orders.infrastructure.order_repository import SqlAlchemyOrderRepository
from examples.checkout.settings import Settings
from pragmatic_ddd_app import Application


def create_app(settings: Settings | None = None) -> Application[AsyncEngine]:
    """Return the application, without starting it. Settings default to the environment."""
    settings = settings or Settings.from_environment()
    map_orders()
    container = punq.Container()
    container.register(domain.IOrderRepository, SqlAlchemyOrderRepository)
    container.register(PaymentTerms, instance=PaymentTerms(settings.payment_timeout))
    has_one_writer = settings.database_url.startswith("sqlite")
    pool = {} if has_one_writer else {"pool_size": 12}  # eight handlers, and some requests
    routers = {
        "orders": subscribers.router,  # for its own events, which need no topic
        "payments": payments.create_router(settings.topic, settings.start),
        "shipping": shipping.create_router(settings.topic, settings.start),
    }
    app = Application.service(
        settings.application_name,
        create_async_engine(settings.database_url, **pool),
        metadata=metadata,
        events=[contracts.ContractEvent, domain.OrderEvent, domain.PaymentOverdue],
        broker=settings.broker_url,
        topic=settings.topic if settings.broker_url else None,
        roles=settings.roles,
        container=container,
        routers=[router for name, router in routers.items() if settings.runs(name)],
    )
    if settings.runs("orders"):
        replies = (
            contracts.PaymentReceived,
            contracts.ShipmentDispatched,
            contracts.ShipmentRejected,
        )
        app.saga(
            domain.Checkout,
            topic=dict.fromkeys(replies, settings.topic),  # its other events are the service's own
            start=settings.start,
            concurrency=1 if has_one_writer else 4,
        )
    return app
