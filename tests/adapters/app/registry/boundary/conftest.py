import contextlib
import itertools
import secrets

import pytest
import redis
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from tests.adapters.app.registry.boundary.services import Base
from tests.support import servers

_SETTINGS = {"redis.partitions": 1, "outbox.poll-interval": "50ms"}


@pytest.fixture
def service(tmp_path):
    """Create applications on Redis, each with its own database. Only a start connects."""
    numbers = itertools.count()

    def create(name="shop", settings=None, **arguments):
        engine = sa.create_engine(f"sqlite:///{tmp_path}/{next(numbers)}.db")
        stack.callback(engine.dispose)
        defaults = {"metadata": Base.metadata, "broker": servers.redis_url(), "topic": name}
        settings = _SETTINGS | (settings or {})
        app = Application.service(name, engine, settings=settings, **(defaults | arguments))
        Base.metadata.create_all(engine)
        return app

    with contextlib.ExitStack() as stack:
        yield create


@pytest.fixture
def client():
    with redis.Redis.from_url(servers.redis_url()) as client:
        yield client


@pytest.fixture
def topic(client):
    """A new topic. The keys that contain its name are deleted afterwards."""
    name = f"boundary-{secrets.token_hex(6)}"
    yield name
    for key in client.scan_iter(f"*{name}*", count=10_000):
        client.delete(key)
