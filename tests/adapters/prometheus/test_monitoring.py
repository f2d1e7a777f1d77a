"""The alert rules and the dashboard, with promtool and with a Prometheus that scrapes a relay."""

import contextlib
import datetime as dt
import json
import math
import re
import secrets
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest
import redis
import sqlalchemy as sa
from prometheus_client import CollectorRegistry, start_http_server

from pragmatic_ddd_app import Retry
from pragmatic_ddd_prometheus import PrometheusMetrics
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from tests.adapters.app.shop import FAST_RETRIES, Order, Paid, an_app, database
from tests.adapters.pytest_plugin import library
from tests.services import prometheus
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.script import ROOT, child_environment
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

_PACKAGE = ROOT / "adapters" / "pragmatic_ddd_prometheus"
_RULES = (_PACKAGE / "alerts.yml").read_text()
_DASHBOARD = (_PACKAGE / "dashboard.json").read_text()


def export(*arguments):
    command = [sys.executable, "-m", "pragmatic_ddd_prometheus", *arguments]
    return subprocess.run(
        command, env=child_environment(), capture_output=True, text=True, check=False
    )


def promtool(*arguments, stdin=b""):
    command = [prometheus.path("promtool"), *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def request(method, path):
    connection = HTTPConnection(urlsplit(servers.prometheus_url()).netloc, timeout=20)
    with contextlib.closing(connection):
        connection.request(method, path)
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, body
    return body


def query(expression):
    """Return the values of an instant query, without NaN."""
    found = json.loads(request("GET", f"/api/v1/query?{urlencode({'query': expression})}"))
    values = [float(series["value"][1]) for series in found["data"]["result"]]
    return [value for value in values if not math.isnan(value)]


@contextlib.contextmanager
def scraped(metrics, job):
    """Have Prometheus scrape the metrics and evaluate the rules, with ``for: 1s``."""
    server, thread = start_http_server(0, "127.0.0.1", metrics.registry)
    folders = prometheus.Prometheus()
    targets, rules = folders.targets / f"{job}.json", folders.rules / f"{job}.yml"
    try:
        target = {"targets": [f"127.0.0.1:{server.server_port}"], "labels": {"job": job}}
        targets.write_text(json.dumps([target]))
        rules.write_text(re.sub(r"for: \d+m", "for: 1s", _RULES))
        request("POST", "/-/reload")
        yield
    finally:
        targets.unlink(missing_ok=True)
        rules.unlink(missing_ok=True)
        server.shutdown()
        server.server_close()
        thread.join()
        request("POST", "/-/reload")


@contextlib.contextmanager
def failing_subscribers(metrics, path):
    """Run an application with one dead letter and one paused subscriber."""
    engine, metadata = sa.create_engine(f"sqlite:///{path}"), sa.MetaData()
    app = an_app(engine, metadata=metadata, metrics=metrics)
    app.subscriber("dead", event_type=Paid, retry=Retry(attempts=1))(lambda _: 1 / 0)
    app.subscriber("paused", event_type=Paid, retry=Retry(pause_on=[Exception]))(lambda _: 1 / 0)
    try:
        metadata.create_all(engine)
        with app:
            app.event_manager.publish(Paid(aggregate_id=1, cents=1))
            assert app.wait_until_idle()
        with app:  # a start measures the backlog at once
            yield
    finally:
        engine.dispose()


def run_a_saga(metrics, path):
    """Start a saga from a timer, complete it, and send it one more event."""
    engine = sa.create_engine(f"sqlite:///{path}")
    app = library.an_app(engine, metrics=metrics)
    app.saga(library.Recall)
    try:
        library.Base.metadata.create_all(engine)
        with app:
            library.lend(app, after=dt.timedelta())
            for _ in range(2):
                app.event_manager.publish(library.Returned(aggregate_id="a"))
            assert app.wait_until_idle()
    finally:
        engine.dispose()


@pytest.fixture
def job():
    """A name for the Prometheus job, the topic and the consumer group."""
    name = f"monitor-{secrets.token_hex(6)}"
    yield name
    with redis.Redis.from_url(servers.redis_url()) as client:
        for key in client.scan_iter(f"*{name}*"):
            client.delete(key)


@pytest.mark.service("prometheus", "redis")
def test_an_alert_fires_when_the_broker_stops_and_every_panel_has_data(job, tmp_path):
    metrics = PrometheusMetrics(CollectorRegistry())
    metrics.command_conflicted("pay_order", final=False)
    broker = urlsplit(servers.redis_url())

    def firing(name=".+"):
        return query(f'ALERTS{{job="{job}", alertstate="firing", alertname=~"{name}"}}')

    def scraped_sends():
        return sum(query(f'pragmatic_ddd_sends_total{{job="{job}", result="success"}}'))

    with (
        scraped(metrics, job),
        database("sqlite", tmp_path) as engine,
        TcpGate((broker.hostname, broker.port)) as gate,
    ):
        url = f"redis://127.0.0.1:{gate.port}{broker.path}"
        app = an_app(
            engine,
            broker=url,
            topic=job,
            metrics=metrics,
            settings=FAST_RETRIES | {"redis.partitions": 1},
            roles="relay",
        )

        def pack(paid: Paid):
            if paid.note:
                raise LookupError(paid.note)

        # Wired by hand, so that the broker holds its dead letters.
        config = RedisConfig(url=url, consumer_group=job, max_attempts=1, partitions=1)
        serializer = app.outbox.encoding.serializer
        formats = {job: lambda _: None}
        consumer = RedisStreamsEventManager(
            config, serializer, only(job), metrics=metrics, formats=formats
        )
        consumer.register_subscriber("warehouse", Paid, pack)

        def pay(order_id, note=""):
            with app.session() as session, session.begin():
                session.add(Order(id=order_id).pay(1, note))

        with consumer, app:
            pay(1)
            eventually(lambda: scraped_sends() == 1)
            assert not firing()

            with redis.Redis.from_url(servers.redis_url()) as client:
                (stream,) = client.scan_iter(f"*{job}*", _type="stream")
                client.xadd(stream, {"legacy": "not a CloudEvent"})
            pay(2, "no shelf")
            eventually(lambda: firing("ConsumerDeadLetters"))
            assert not firing("OutboxSendSuccessLow")

            with gate.shut():
                pay(3)
                eventually(lambda: firing("OutboxSendSuccessLow"))
            eventually(lambda: scraped_sends() == 3)
            assert not firing("OutboxRelay.+")

            run_a_saga(metrics, tmp_path / "first.db")
            eventually(lambda: query(f'pragmatic_ddd_timers_fired_total{{job="{job}"}}'))
            run_a_saga(metrics, tmp_path / "second.db")  # a quantile needs an increase

            assert not firing("Subscriber.+|TimersOverdue")
            with failing_subscribers(metrics, tmp_path / "durable.db"):
                eventually(lambda: firing("SubscriberDeadLetters") and firing("SubscriberPaused"))

            panels = json.loads(_DASHBOARD)["panels"]
            expressions = [target["expr"] for panel in panels for target in panel["targets"]]
            filled = [e.replace("$job", job).replace("$__rate_interval", "1m") for e in expressions]
            assert len(filled) >= 12
            assert any("messages_unrecognized" in expression for expression in filled)
            assert [expression for expression in filled if not query(expression)] == []
            (jobs_from,) = re.findall(r"label_values\((\w+), job\)", _DASHBOARD)
            assert query(f'{jobs_from}{{job="{job}"}}')

    used = {f"{name}{{job='{job}'}}" for name in re.findall(r"pragmatic_ddd_\w+", _RULES)}
    assert [series for series in used if not query(f"last_over_time({series}[1m])")] == []
    promtool("check", "metrics", stdin=metrics.exposition()[0])


@pytest.mark.service("prometheus")
def test_the_rules_pass_their_promtool_tests():
    promtool("test", "rules", str(Path(__file__).with_name("alerts_test.yml")))


@pytest.mark.extended
def test_each_alert_links_to_a_section_of_the_runbook():
    runbook = (ROOT / "docs" / "how-to" / "runbook.md").read_text()
    anchors = {title.lower().replace(" ", "-") for title in re.findall(r"(?m)^## (.+)", runbook)}

    printed = export("alerts", "--runbook-url", "https://wiki.example/outbox").stdout

    links = re.findall(r"runbook_url: https://wiki\.example/outbox#(\S+)", printed)
    assert len(links) == printed.count("- alert:") == 17
    assert set(links) <= anchors


@pytest.mark.extended
def test_the_dashboard_is_printed_unchanged():
    assert export("dashboard").stdout == _DASHBOARD


@pytest.mark.extended
def test_a_runbook_url_with_a_fragment_is_rejected():
    done = export("alerts", "--runbook-url", "https://wiki.example/outbox#top")

    assert (done.returncode, done.stdout) == (2, "")
    assert "--runbook-url must be a URL without spaces or a #fragment" in done.stderr
