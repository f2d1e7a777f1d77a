"""A ``DELAYED`` subscriber that may run early is named in the log and by ``doctor``."""

import secrets

import pytest
import redis

from pragmatic_ddd.ports import Delivery
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.shop import Order, OrderEvent, database, plain_app
from tests.support import servers
from tests.support.waiting import eventually


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def delayed_app(engine, handler=lambda _: None, **arguments):
    app = plain_app(engine, **arguments)
    app.subscriber("cancel-unpaid", event_type=OrderEvent, delivery=Delivery.DELAYED)(handler)
    app.subscriber("prompt", event_type=OrderEvent)(lambda _: None)
    return app


def findings(app, **options):
    results = app.run_checks(skip=set(CHECKS) - {"subscribers"}, **options)
    reported = [finding for result in results for finding in result.findings]
    return [f"{finding.problem}: {finding.fix}" for finding in reported]


def warnings(caplog):
    return [message for message in caplog.messages if "cancel-unpaid" in message]


@pytest.mark.parametrize(
    ("url", "key", "value"),
    [
        (f"kafka://{servers.kafka_bootstrap()}", "kafka.delay", "30min"),
        (servers.rabbitmq_url(), "rabbitmq.delay", "30min"),
        (servers.redis_url(), "redis.delay", "30min"),
        (f"rocketmq://{servers.rocketmq_name_server()}", "rocketmq.default-delay-level", 16),
    ],
    ids=["kafka", "rabbitmq", "redis", "rocketmq"],
)
def test_doctor_names_the_subscriber_and_the_setting_of_each_broker(engine, url, key, value):
    arguments = {"broker": url, "topic": "shop", "group": "billing"}
    app = delayed_app(engine, settings={"rocketmq-grpc.delay": "30min"}, **arguments)

    [finding] = findings(app)

    assert finding.startswith("DELAYED subscriber 'cancel-unpaid' runs immediately")
    assert f"set {key}" in finding
    assert "rocketmq-grpc.delay" in finding
    assert findings(app, roles="write,relay") == [finding]
    assert findings(delayed_app(engine, settings={key: value}, **arguments)) == []


@pytest.mark.service("redis")
@pytest.mark.parametrize(("key", "expected"), [("kafka.delay", 1), ("redis.delay", 0)])
def test_a_broker_without_a_delay_warns_once_at_the_start(engine, key, expected, caplog):
    name, url = f"delays-{secrets.token_hex(4)}", servers.redis_url()

    with delayed_app(engine, broker=url, topic=name, group=name, settings={key: "30min"}):
        logged = warnings(caplog)
    with redis.Redis.from_url(url) as client:
        for redis_key in client.keys(f"*{name}*"):
            client.delete(redis_key)

    assert ["set redis.delay" in message for message in logged] == [True] * expected


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"settings": {"event.local.delay": "30min"}}, "runs early at shutdown"),
        ({"settings": {"event.local.delay": "0s"}}, "runs immediately"),
        ({"event_manager": InMemoryEventManager}, "runs immediately"),
    ],
)
def test_in_process_event_managers_warn_at_the_start(engine, arguments, expected, caplog):
    app = delayed_app(engine, **arguments)

    with app:
        [logged] = warnings(caplog)

    assert expected in logged
    assert findings(app) == [logged]


def test_the_shutdown_logs_each_call_that_it_runs_early(engine, caplog):
    handled = []
    app = delayed_app(engine, handled.append, settings={"event.local.delay": "30min"})

    with app:
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(7))
        eventually(lambda: app.store.backlog().pending == app.store.backlog().processing == 0)
        caplog.clear()

    [logged] = warnings(caplog)
    assert handled[0].event_id in logged
    assert "before its delay" in logged
