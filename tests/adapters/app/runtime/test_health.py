"""``Application.health`` and its endpoints, during outages of real servers."""

import contextlib
import json
import re
import secrets
import socket
import subprocess
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_local import CountingMetrics
from tests.adapters.app.shop import FAST_RETRIES, Paid, an_app, database
from tests.support import servers
from tests.support.script import child_environment, command_for
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def statuses(app):
    return [app.health_response(path)[1] for path in ("/healthz", "/readyz")]


def consuming(engine, broker, topic, group, settings=None):
    app = an_app(
        engine, broker=broker, topic=topic, group=group, roles="consume", settings=settings
    )
    app.subscriber("record", event_type=Paid, topic=topic)(lambda _: None)
    return app


def test_the_report_lists_the_parts_that_this_process_runs(engine):
    app = an_app(engine)
    app.subscriber("record", event_type=Paid)(lambda _: None)
    assert statuses(app) == [503, 503]
    with app:
        eventually(lambda: statuses(app) == [200, 200])
        assert list(app.health().components) == ["application", "relay", "timers", "subscribers"]
    assert statuses(app) == [503, 503]
    app.start(roles=[])
    assert list(app.health().components) == ["application"]
    app.shutdown()


def test_metrics_are_served_if_they_have_an_exposition(engine, caplog):
    class Exposed(CountingMetrics):
        results = iter([(b"up 1\n", "text/x-metrics")])

        def exposition(self):
            for result in self.results:
                return result
            raise RuntimeError("secret")

    app = an_app(engine, metrics=Exposed())

    body, status, headers = app.health_response("/ops/metrics?name=up")
    assert (body, status, headers["Content-Type"]) == (b"up 1\n", 200, "text/x-metrics")
    assert app.health_response("/metrics")[:2] == (b"failed to collect metrics\n", 500)
    assert "secret" in caplog.text
    assert app.health_response("/")[1] == an_app(engine).health_response("/metrics")[1] == 404


@pytest.mark.extended
def test_a_worker_serves_the_endpoints_on_loopback_until_it_stops(engine):
    command = command_for("tests.adapters.app.runtime.programs.health:serve", str(engine.url))
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(
        command, env=child_environment(PYTHONUNBUFFERED="1"), **options
    ) as worker:
        try:
            matches = (re.search(r"on 127\.0\.0\.1 port (\d+)", line) for line in worker.stdout)
            address = "127.0.0.1", int(next(filter(None, matches))[1])

            def get(path, method="GET"):
                with contextlib.closing(HTTPConnection(*address, timeout=10)) as connection:
                    connection.request(method, path)
                    response = connection.getresponse()
                    return response.status, response.read()

            with socket.create_connection(address):  # a silent client blocks no other
                eventually(lambda: get("/readyz")[0] == 200)
                assert json.loads(get("/healthz")[1])["components"]["relay"]["live"] is True
                assert get("/healthz", "HEAD") == (200, b"")
                assert get("/metrics")[0] == 404
                worker.terminate()
                assert worker.wait(20) == 0
            assert "Traceback" not in worker.stdout.read()
        finally:
            worker.kill()


def test_a_bad_port_is_rejected_before_the_start(engine):
    app = an_app(engine)
    for port in ("8081", True, 70_000):
        with pytest.raises(ConfigurationError, match="health_port must be an int"):
            app.run(health_port=port)
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(ConfigurationError, match=r"cannot listen on 127\.0\.0\.1"),
    ):
        app.run(health_port=taken.getsockname()[1])


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("outage", ["shut", "silent"])
def test_during_a_database_outage_it_is_live_but_not_ready(outage, tmp_path):
    with (
        database("postgresql", tmp_path) as direct,
        TcpGate((direct.url.host, direct.url.port)) as gate,
    ):
        engine = sa.create_engine(direct.url.set(port=gate.port))
        # The timeout also applies to the schema check at the start, which a busy machine slows.
        with an_app(engine, settings=FAST_RETRIES | {"outbox.store-timeout": "3s"}) as app:
            eventually(lambda: statuses(app) == [200, 200])
            with getattr(gate, outage)():
                eventually(lambda: statuses(app) == [200, 503])
                assert str(gate.port).encode() not in app.health_response("/readyz")[0]
            eventually(lambda: statuses(app) == [200, 200])
        engine.dispose()


@contextlib.contextmanager
def gated(url):
    parts = urlsplit(url)
    with TcpGate((parts.hostname, parts.port)) as gate:
        yield gate, url.replace(f":{parts.port}", f":{gate.port}")


def check_outage(app, gate):
    with app:
        eventually(lambda: statuses(app) == [200, 200])
        with gate.shut():
            eventually(lambda: statuses(app) == [200, 503])
        eventually(lambda: statuses(app) == [200, 200])
        app.event_manager.shutdown()
        assert statuses(app) == [503, 503]


@pytest.mark.service("redis")
def test_redis_consumers_are_not_ready_during_an_outage(engine):
    import redis

    name = f"health-{secrets.token_hex(6)}"
    with gated(servers.redis_url()) as (gate, url):
        try:
            check_outage(consuming(engine, url, name, name), gate)
        finally:
            with redis.Redis.from_url(servers.redis_url()) as client:
                for key in client.scan_iter(f"*{name}*"):
                    client.delete(key)


@pytest.mark.service("rabbitmq")
def test_rabbitmq_consumers_are_not_ready_during_an_outage(engine):
    from tests.adapters.rabbitmq.space import a_space

    with a_space() as space, gated(servers.rabbitmq_url()) as (gate, url):
        check_outage(consuming(engine, url, space.exchange, space.group), gate)


@pytest.mark.service("kafka")
def test_a_kafka_consumer_is_not_live_after_a_fatal_error(engine):
    from tests.support.shops.kafka import Topics, unique

    name, broker = unique("health"), f"kafka://{servers.kafka_bootstrap()}"
    Topics(servers.kafka_bootstrap()).create(name, f"{name}-dead-letter")
    settings = {"kafka.group-instance-id": "same", "kafka.consumer-threads": 1}
    apps = [consuming(engine, broker, name, name, settings) for _ in range(2)]
    with apps[0]:
        eventually(lambda: statuses(apps[0]) == [200, 200])
        with apps[1]:  # the broker fences one of two members with the same id
            eventually(lambda: sorted(map(statuses, apps)) == [[200, 200], [503, 503]])
