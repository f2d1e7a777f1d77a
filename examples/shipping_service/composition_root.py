"""Creates the application, which wires the broker and the subscribers."""

import sqlalchemy as sa

from examples.shipping_service.events import EVENTS
from examples.shipping_service.settings import Settings
from examples.shipping_service.subscribers import router
from examples.shipping_service.tables import map_shipments, metadata
from pragmatic_ddd_app import Application


def create_app() -> Application[sa.Engine]:
    """Return the application, without starting it. Settings come from the environment."""
    settings = Settings.from_environment()
    map_shipments()
    app = Application(
        sa.create_engine(settings.database_url),
        metadata=metadata,
        events=EVENTS,
        broker=settings.broker_url,
        topic=settings.topic,
        group=settings.consumer_group,
        roles="consume",
        durable=True,
        routers=[router],
    )
    metadata.create_all(app.engine)  # use migrations in production
    return app
