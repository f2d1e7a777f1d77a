"""What happens to a shop before an operator runs a command."""

import contextlib

import sqlalchemy as sa

from tests.broker_suites.stored_positions import wait_for_gap
from tests.support.durable.service import PATIENCE, Base, an_app
from tests.support.waiting import eventually


def wait_for(shop, labels):
    """Assert that the subscriber comes to have handled exactly these events."""
    expected = labels.split()
    eventually(lambda: len(shop.handled) >= len(expected), lambda: shop.handled)
    assert shop.handled == expected


def read(shop, engine, labels):
    """Run a worker until it has handled these events in all."""
    with shop.consumer(engine, "earliest") as app:
        wait_for(shop, labels)
        assert app.wait_until_idle(PATIENCE)


def expire_unread(shop, engine):
    """Let the service read ``a1``, and then remove ``a2`` from before ``a3``."""
    shop.publish("a1")
    read(shop, engine, "a1")
    shop.publish("a2 a3")
    shop.client.xtrim(shop.topic, maxlen=1, approximate=False)


def record_gap(shop, engine):
    """Like ``expire_unread``, and let a worker find the gap."""
    expire_unread(shop, engine)
    with shop.consumer(engine) as app:
        wait_for_gap(app)


@contextlib.contextmanager
def publisher_on(server, shop, folder):
    """Create the shop's topic on a broker of ``tests.support.brokers``, and yield a publisher."""
    server.create_topic(shop.topic)
    engine = sa.create_engine(f"sqlite:///{folder}/orders.db", poolclass=sa.NullPool)
    orders = an_app(engine, dict(server.settings), broker=server.url, topic=shop.topic)
    Base.metadata.create_all(engine)
    with orders:
        yield orders.event_manager
