import pytest
import redis

from pragmatic_ddd.application.outbox.destination import rule
from tests.adapters.app.runtime.destination.deployment import Deployment
from tests.support import servers
from tests.support.databases import start_in_wal_mode


@pytest.fixture
def deployment(request, database, new_engine, monkeypatch):
    monkeypatch.setattr(rule, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(rule, "HANDOVER_SECONDS", 0.1)
    if database.dialect.name == "sqlite":
        start_in_wal_mode(database)
    deployment = Deployment(database, new_engine)
    with deployment.running:
        yield deployment
    if any("redis" in marker.args for marker in request.node.iter_markers("service")):
        with redis.Redis.from_url(servers.redis_url()) as client:
            for key in client.scan_iter(f"*{deployment.suffix}*", count=10_000):
                client.delete(key)
