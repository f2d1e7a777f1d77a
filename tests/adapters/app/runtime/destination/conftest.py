import datetime as dt
import sys
import types

import pytest
import redis

from pragmatic_ddd.application.outbox.destination import gate
from pragmatic_ddd_sqlalchemy.operations.moving import move
from tests.adapters.app.runtime.destination.deployment import Deployment
from tests.adapters.cli.test_commands import cli
from tests.support import servers
from tests.support.databases import start_in_wal_mode

__all__ = ["cli"]


@pytest.fixture
def deployment(request, database, new_engine, monkeypatch):
    monkeypatch.setattr(gate, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(move, "SERVED_WITHIN", dt.timedelta(0))
    start_in_wal_mode(database)
    deployment = Deployment(database, new_engine)
    with deployment.running:
        yield deployment
    if any("redis" in marker.args for marker in request.node.iter_markers("service")):
        with redis.Redis.from_url(servers.redis_url()) as client:
            for key in client.scan_iter(f"*{deployment.suffix}*", count=10_000):
                client.delete(key)


@pytest.fixture
def call(cli, monkeypatch):
    def call_with_app(words, app, **options):
        monkeypatch.setitem(sys.modules, "deployed", types.SimpleNamespace(app=app))
        return cli(words, "--app", "deployed:app", **options)

    return call_with_app
