"""Wires the service for the web server and the worker. Importing it opens no connection."""

import punq
import sqlalchemy as sa
from pragmatic_ddd_app import Application

from shop.domain import Base, OrderEvent
from shop.handlers import router
from shop.mailer import Mailer
from shop.settings import load_settings

settings = load_settings()
metadata = Base.metadata  # the application adds the library's tables

container = punq.Container()
container.register(Mailer)

# pool_recycle replaces a connection before a gateway can drop it as idle.
engine = sa.create_engine(settings.database_url, pool_pre_ping=True, pool_recycle=180)

app = Application.service(
    "shop",
    engine,
    metadata=metadata,
    events=[OrderEvent],  # includes its subclasses, even those without a subscriber
    routers=[router],
    container=container,
    broker=settings.broker_url,
    topic=settings.topic,
    roles=settings.roles,
    aggregate_index=True,  # finds an order's events without scanning the outbox
)
