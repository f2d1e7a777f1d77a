"""``Application`` in the modes ``switching`` and ``cdc``, without a Kafka Connect worker."""

import asyncio
import datetime as dt
import socket

import pytest
import sqlalchemy as sa
from prometheus_client import CollectorRegistry
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.outbox import ConfirmationLoop
from pragmatic_ddd.errors import ConfigurationError, EventSerializationError
from pragmatic_ddd.ports import OutboxMode
from pragmatic_ddd_app import Application
from pragmatic_ddd_cdc.transforms import routed_topic
from pragmatic_ddd_prometheus import PrometheusMetrics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.adapters.app.shop import Order, Paid, an_app, column, database
from tests.support import servers
from tests.support.waiting import eventually

needs_postgresql = pytest.mark.service("postgresql")


@pytest.fixture(scope="module")
def shared_engine(tmp_path_factory):
    with database("postgresql", tmp_path_factory.getbasetemp()) as engine:
        yield engine


@pytest.fixture
def engine(shared_engine):
    with shared_engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM outbox_message; DELETE FROM orders")
    return shared_engine


@pytest.fixture
def closed_port():
    """An address that the test has reserved, but does not listen on."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def on_kafka(engine, address, **arguments):
    return an_app(engine, broker=f"kafka://{address}", topic="shop", **arguments)


def pay(app, order_id=1, note=""):
    with app.session() as session, session.begin():
        session.add(Order(id=order_id).pay(5, note))


@needs_postgresql
def test_the_argument_overrides_the_setting_and_a_custom_store_must_agree(engine, monkeypatch):
    custom = SqlAlchemyOutboxStore(engine, mode="switching")
    assert an_app(engine, store=custom).store.mode is OutboxMode.SWITCHING
    monkeypatch.setenv("OUTBOX_MODE", "cdc")

    assert an_app(engine).store.mode is OutboxMode.CDC
    assert an_app(engine, mode="relay").store.mode is OutboxMode.RELAY
    with pytest.raises(ConfigurationError, match='mode="cdc"'):
        an_app(engine, store=custom)
    with pytest.raises(ConfigurationError, match="one of relay, switching, cdc"):
        an_app(engine, mode="debezium")


@needs_postgresql
def test_missing_cdc_requirements_are_named_at_construction_or_start(engine, closed_port):
    with pytest.raises(ConfigurationError, match="needs Kafka, got RedisStreamsEventManager"):
        an_app(engine, mode="cdc", broker=f"redis://{closed_port}", topic="shop")
    with pytest.raises(ConfigurationError, match="needs Kafka, got ThreadPoolEventManager"):
        an_app(engine, mode="cdc").start()
    with pytest.raises(ConfigurationError, match=r"set cdc\.connect-url"):
        on_kafka(engine, closed_port, mode="cdc").start()


@needs_postgresql
def test_sessions_recorders_and_async_sessions_store_unconfirmed_rows(engine, caplog):
    app = an_app(engine, mode="cdc")
    pay(app)
    with engine.begin() as connection:
        app.outbox.recorder(connection).record("job", "2", Paid(aggregate_id=2, cents=1))

    async def pay_async():
        other = an_app(
            create_async_engine(engine.url.set(drivername="postgresql+asyncpg")), mode="cdc"
        )
        async with other.lifespan(roles=[]):
            async with other.session() as session, session.begin():
                session.add(Order(id=3).pay(5))
            return await asyncio.to_thread(other.store.cdc.waiting_ids)

    assert len(asyncio.run(pay_async())) == 3
    assert column(engine, "SELECT DISTINCT status FROM outbox_message") == ["SENT"]
    assert "not running" not in caplog.text


@needs_postgresql
def test_headers_count_toward_the_connectors_limit(engine, closed_port):
    headers = {f"h{number}": "x" * 4000 for number in range(13)}
    settings = {"kafka.largest-body-bytes": 1000}
    app = on_kafka(engine, closed_port, mode="cdc", settings=settings, headers=lambda: headers)

    with pytest.raises(EventSerializationError, match=r"kafka\.largest-body-bytes"):
        pay(app)

    assert column(engine, "SELECT id FROM orders") == []


@needs_postgresql
@pytest.mark.parametrize("roles", ["write", "relay"])
def test_relay_mode_does_not_start_before_the_release(engine, closed_port, roles):
    pay(an_app(engine, mode="cdc"))

    with pytest.raises(ConfigurationError, match="cdc release"):
        on_kafka(engine, closed_port, roles=roles).start()


@pytest.mark.service("postgresql", "kafka")
def test_without_connect_the_process_is_live_and_reports_the_lag(engine, closed_port, caplog):
    metrics = PrometheusMetrics(CollectorRegistry())
    settings = {"cdc.connect-url": f"http://{closed_port}"}
    app = on_kafka(
        engine, servers.kafka_bootstrap(), mode="cdc", settings=settings, metrics=metrics
    )
    pay(app)

    def gauge(name):
        labels = {"outbox": "default"}
        return metrics.registry.get_sample_value(f"pragmatic_ddd_outbox_{name}", labels)

    with app:
        eventually(lambda: "CdcError" in app.health().components["confirmation"].detail)
        eventually(lambda: gauge("cdc_lag_seconds"))
        assert app.health().is_live
        assert not app.wait_until_idle(dt.timedelta())

    assert (gauge("unconfirmed"), gauge("oldest_unsent_age_seconds")) == (1, 0)
    assert "cannot confirm" in caplog.text
    lifecycles = app._lifecycle.relay_application().lifecycles
    assert any(isinstance(lifecycle, ConfirmationLoop) for lifecycle in lifecycles)


@needs_postgresql
@pytest.mark.parametrize("default", [{}, {"event.topic.default": "shop"}])
def test_the_connector_routes_an_alias_like_the_relay(engine, closed_port, default):
    class Received(DomainEvent, name="shop.received", aliases=("shop.got", "shop.taken")): ...

    topics = {"event.topic.shop.received": "payments", "event.topic.shop.got": "old-payments"}
    app = Application.service(
        "shop",
        engine,
        metadata=sa.MetaData(),
        events=[Received],
        broker=f"kafka://{closed_port}",
        settings=topics | default,
    )

    properties = app.cdc.config()

    app.store.close()
    assert routed_topic(properties, "shop.got") == "old-payments"
    assert routed_topic(properties, "shop.taken") == default.get("event.topic.default")


@needs_postgresql
def test_doctor_knows_the_cdc_settings(engine, closed_port, monkeypatch):
    monkeypatch.setenv("CDC_CONNECT_URI", f"http://{closed_port}")
    app = on_kafka(engine, closed_port, settings={"cdc.name": "shop"})

    results = {
        result.check: result for result in app.run_checks(skip=["broker", "schema", "grants"])
    }

    app.store.close()
    (finding,) = results["settings"].findings
    assert "CDC_CONNECT_URL" in finding.fix
    assert results["cdc"].status == "ok"


@pytest.mark.parametrize("driver", ["sqlite", pytest.param("postgresql", marks=needs_postgresql)])
def test_a_service_in_cdc_mode_is_tested_without_a_connector(driver, request, closed_port):
    if driver == "sqlite":
        engine = sa.create_engine("sqlite://")
    else:
        engine = request.getfixturevalue("engine")
    app = on_kafka(engine, closed_port, mode="cdc", group="warehouse")
    app.store.table.metadata.create_all(engine)
    mode, seen = app.store.mode, []
    app.subscriber("packing", event_type=Paid)(seen.append)
    outbox = request.getfixturevalue("outbox_tester")(app)

    with app:
        pay(app)
        assert app.wait_until_idle()
        pay(app, 2)
        assert app.store.backlog().unconfirmed == 0
    outbox.close()
    app.store.close()

    assert [event.aggregate_id for event in seen] == ["1"]
    assert app.store.mode is mode
    if driver == "sqlite":
        with pytest.raises(ConfigurationError, match=r"got SQLite.*outbox_tester"):
            app.start(roles=[])
        engine.dispose()


@needs_postgresql
def test_the_cdc_variables_of_other_software_are_not_an_error(engine, closed_port, monkeypatch):
    monkeypatch.setenv("CDC_DATABASE_PORT", "tcp://db:5432")  # from a Kubernetes service

    def findings(**arguments):
        app = on_kafka(engine, closed_port, **arguments)
        results = app.run_checks(skip=["broker"])
        app.store.close()
        return [
            finding for result in results for finding in result.findings if finding.check == "cdc"
        ]

    assert not findings()
    (finding,) = findings(mode="cdc")
    assert "cdc.database-port" in finding.problem
