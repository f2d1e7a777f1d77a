"""The output and exit codes of ``doctor``. The checks are tested in app/doctor/."""

import json
import sys
import threading
import types

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_rabbitmq import RabbitMqConfig, RabbitMqEventManager
from pragmatic_ddd_sqlalchemy import metadata
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.shop import Paid, an_app
from tests.adapters.cli.test_commands import cli, module, pytestmark, store
from tests.adapters.rabbitmq.space import a_space
from tests.adapters.redis.conftest import client, group, topic
from tests.adapters.sqlalchemy.operations.test_outbox_operations import fail
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.custom_broker import custom_broker
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.shops.redis import a_client
from tests.support.tcp_gate import TcpGate

__all__ = ["cli", "client", "group", "module", "pytestmark", "store", "topic"]


def app_on(store, **arguments):
    """Return a service on the store's database, and create its other tables."""
    tables = sa.MetaData()
    engine = sa.create_engine(store.engine.url, poolclass=sa.NullPool)
    app = an_app(engine, metadata=tables, **arguments)
    tables.create_all(engine)
    return app


@pytest.mark.parametrize("name", EVERY_DATABASE)
def test_with_only_a_url_the_checks_of_an_application_are_skipped(cli, tmp_path, name):
    with own_database(name, tmp_path) as url:
        (tmp_path / "own.db").touch()
        empty = cli("doctor --database", url)
        metadata.create_all(sa.create_engine(url, poolclass=sa.NullPool))
        report = cli("doctor --strict --json --database", url).json

    assert (empty.code, empty.err) == (1, "")
    assert (
        "error    schema\n         table outbox_message does not exist\n         fix: " in empty.out
    )
    assert "\n1 error, 0 warnings, " in empty.out
    assert "`pragmatic-ddd schema --create --database URL`" in empty.out
    assert "consumers need --app" in empty.out
    assert (report["ok"], report["findings"], report["consumer_lag"]) == (True, [], None)
    assert [result["check"] for result in report["checks"]] == list(CHECKS)
    assert report["checks"][0] == {"check": "schema", "status": "ok", "skip_reason": None}
    assert {result["skip_reason"] for result in report["checks"][-6:]} == {"needs --app"}


def test_a_warning_fails_only_with_strict_and_stays_text(cli, store):
    fail(store, "a-1", error="\x1b[2Jrejected")

    lenient, strict = cli("doctor"), cli("doctor --strict --json")

    assert (lenient.code, strict.code) == (0, 1)
    assert "warning  dead-letters\n" in lenient.out
    assert r"\x1b[2Jrejected" in lenient.out
    report = json.loads(strict.out)
    assert (report["ok"], report["errors"], report["warnings"]) == (False, 0, 1)
    assert report["findings"][0].keys() == {"check", "severity", "problem", "fix"}
    assert cli("doctor --strict --skip dead-letters").code == 0


def test_an_event_that_the_code_cannot_decode_stops_a_deploy(cli, store, module, monkeypatch):
    cli(f"schema --create --app {module}:app")
    assert cli(f"doctor --strict --app {module}:create_async").code == 0
    store.store([a_message("m1")])
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")

    result = cli(f"doctor --app {module}:app")

    assert result.code == 1
    assert "cannot decode 1 unsent event of shop.order.paid version 1, such as m1" in result.out
    assert "decoding unsent events" in result.err


@pytest.mark.service("redis")
def test_the_lag_of_the_group_is_listed_for_each_topic(cli, store, monkeypatch, topic, group):
    arguments = {"broker": servers.redis_url(), "topic": topic, "group": group}
    app = app_on(store, roles="write", **arguments)
    app.subscriber("packing", event_type=Paid, topic=topic)(lambda _: None)
    monkeypatch.setitem(sys.modules, "lagging", types.SimpleNamespace(app=app))
    app.start(roles="consume")  # creates the group
    app.shutdown()
    app.start(roles="write")
    app.event_manager.publish_all([Paid(aggregate_id=1, cents=cents) for cents in (1, 2)])
    app.shutdown()

    text, report = cli("doctor --app lagging:app"), cli("doctor --json --app lagging:app").json

    assert f"consumer-lag\n         {topic}: 2 unacknowledged messages" in text.out
    (lag,) = report["consumer_lag"]
    assert (lag["topic"], lag["messages"]) == (topic, 2)
    assert lag["oldest_seconds"] >= 0
    assert "skipped  consumer-lag" in cli("doctor --roles write --app lagging:app").out


@pytest.mark.parametrize(
    ("missing", "option", "expected"),
    [
        ("durable_delivery", "", "warning"),
        ("durable_delivery", "--roles consume", "error"),
        ("durable_delivery", "--roles write", "error"),
        ("outbox_message", "", "error"),
    ],
)
def test_a_role_that_only_a_worker_takes_gets_warnings(
    cli, tmp_path, monkeypatch, *, missing, option, expected
):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/own.db", poolclass=sa.NullPool)
    tables = sa.MetaData()
    app = an_app(engine, metadata=tables, roles=[], event_manager=custom_broker("orders"))

    @app.subscriber("packing")
    def pack(event: Paid, session: orm.Session): ...

    tables.create_all(engine)
    tables.tables[missing].drop(engine)
    monkeypatch.setitem(sys.modules, "web", types.SimpleNamespace(app=app))

    result = cli(f"doctor --json --app web:app {option}")

    schema, *_ = json.loads(result.out)["checks"]
    assert (schema["status"], result.code) == (expected, expected == "error")


@pytest.mark.service("rabbitmq")
def test_a_lag_without_the_prefetched_events_says_so(cli, store, monkeypatch):
    started, finish = threading.Event(), threading.Event()

    def hang(_):
        started.set()
        finish.wait(60)

    with a_space() as space:
        arguments = {"broker": space.client.url, "topic": space.exchange, "group": space.group}
        app = app_on(store, **arguments)
        app.subscriber("packing", event_type=Paid, topic=space.exchange)(lambda _: None)
        monkeypatch.setitem(sys.modules, "stuck", types.SimpleNamespace(app=app))
        # The application's own consumer would acknowledge the event once it is stored.
        config = RabbitMqConfig(url=space.client.url, consumer_group=space.group)
        consumer = RabbitMqEventManager(
            config, app.outbox.encoding.serializer, only(space.exchange)
        )
        consumer.register_subscriber("packing", Paid, hang)
        with consumer:
            consumer.publish(Paid(aggregate_id=1, cents=1))
            assert started.wait(60)
            text = cli("doctor --app stuck:app")
            finish.set()

    assert f"{space.group}: 0 undelivered messages; a consumer may be stuck" in text.out


@pytest.mark.service("postgresql")
def test_an_unreachable_database_is_one_line(cli):
    url = sa.make_url(servers.postgresql_url())
    with TcpGate((url.host, url.port)) as gate, gate.shut():
        result = cli(f"doctor --database postgresql://shop:hunter2@127.0.0.1:{gate.port}/shop")

    result.assert_error(1, "refused")


@pytest.mark.parametrize(
    "option", ["--skip shema", "--long-transaction 5", "--long-transaction 0s", "--roles writer"]
)
def test_an_invalid_option_is_named(cli, store, option):
    cli(f"doctor {option}").assert_error(2, option.split()[0].lstrip("-"))


@pytest.mark.service("redis")
def test_expired_messages_are_an_error_although_the_code_lacks_the_role_consume(
    cli, store, monkeypatch, topic, group
):
    arguments = {"broker": servers.redis_url(), "topic": topic, "group": group}
    app = app_on(store, roles="write", **arguments)
    app.subscriber("packing", event_type=Paid, topic=topic)(lambda _: None)
    monkeypatch.setitem(sys.modules, "expired", types.SimpleNamespace(app=app))
    app.start(roles="write")
    app.event_manager.publish_all([Paid(aggregate_id=1, cents=cents) for cents in (1, 2, 3)])
    app.shutdown()
    with a_client() as client:
        client.xgroup_create(topic, group, "0")
        client.xreadgroup(group, "worker", {topic: ">"}, count=1, noack=True)
        client.xtrim(topic, maxlen=1, approximate=False)

    result = cli("doctor --app expired:app")

    assert "error    consumer-lag" in result.out
    assert f"1 message of stream {topic} expired unread" in " ".join(result.out.split())
    assert result.code == 1
    assert cli("doctor --skip consumer-lag --app expired:app").code == 0
