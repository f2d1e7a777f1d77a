"""An ``Application`` on SQLite that publishes to the exchange of a test."""

import contextlib

import sqlalchemy as sa

from pragmatic_ddd_app import Application
from tests.support.shops.events import OrderPaid, OrderPlaced


@contextlib.contextmanager
def an_application(space, folder, **arguments):
    """Yield an application that has not been started."""
    engine, metadata = sa.create_engine(f"sqlite:///{folder}/a.db"), sa.MetaData()
    defaults = {"broker": space.client.url, "topic": space.exchange, "group": space.group}
    defaults["events"] = [OrderPlaced, OrderPaid]
    app = Application.service("shop", engine, metadata=metadata, **(defaults | arguments))
    metadata.create_all(engine)
    try:
        yield app
    finally:
        engine.dispose()


def record(app, event):
    with app.session() as session, session.begin():
        app.outbox.recorder(session).record("shop.order", event.aggregate_id, event)
