"""Where a service starts in a topic that it has not read before."""

import urllib.parse

import pytest

from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app import Router
from pragmatic_ddd_app.positions import keeper
from tests.adapters.app.runtime.positions.shop import execute, offsets
from tests.support import servers
from tests.support.durable.service import Echo, Step, an_app, rows
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

on_redis = pytest.mark.service("redis")


@on_redis
def test_a_topic_with_messages_needs_a_choice_and_the_refusal_stores_nothing(
    shop, new_engine, database
):
    shop.publish("old")

    for _ in range(2):
        with pytest.raises(ConfigurationError, match=r'start="now".*start="earliest"'):
            shop.consumer(new_engine()).start()

    assert rows(database, "SELECT * FROM durable_position") == []
    assert rows(database, "SELECT * FROM durable_subscription") == []
    assert shop.client.xinfo_groups(shop.topic) == []


@on_redis
@pytest.mark.parametrize(("earlier", "start"), [("old", "now"), ("old", "earliest"), ("", None)])
def test_the_start_decides_which_earlier_events_arrive(shop, new_engine, caplog, earlier, start):
    shop.publish(earlier)

    with shop.consumer(new_engine(), start):
        shop.publish("new")
        eventually(lambda: "new" in shop.handled)

    assert shop.handled == (["old", "new"] if start == "earliest" else ["new"])
    assert caplog.records == []


@on_redis
def test_start_now_skips_nothing_at_a_later_start_even_without_the_group(shop, new_engine):
    shop.publish("old")
    with shop.consumer(new_engine(), "now"):
        pass
    shop.client.xgroup_destroy(shop.topic, shop.group)
    shop.publish("waiting")

    with shop.consumer(new_engine(), "now"):
        eventually(lambda: shop.handled)

    assert shop.handled == ["waiting"]


@on_redis
@pytest.mark.parametrize("start", [None, "now", "earliest"])
def test_the_position_on_the_broker_is_adopted(shop, new_engine, start):
    shop.publish("read")
    shop.client.xgroup_create(shop.topic, shop.group, "$")
    shop.publish("unread")

    with shop.consumer(new_engine(), start):
        eventually(lambda: shop.handled)

    assert shop.handled == ["unread"]


@on_redis
def test_a_worker_follows_another_that_has_just_found_the_topic_empty(
    shop, new_engine, monkeypatch
):
    decide = keeper.first_positions

    def decide_after_another_worker(*arguments):
        monkeypatch.undo()
        with shop.consumer(new_engine()):
            pass
        shop.publish("first")
        shop.client.xgroup_destroy(shop.topic, shop.group)  # as if it had not begun to read
        return decide(*arguments)

    monkeypatch.setattr(keeper, "first_positions", decide_after_another_worker)

    with shop.consumer(new_engine()):
        eventually(lambda: shop.handled == ["first"])


@on_redis
def test_a_first_start_in_an_outage_is_not_ready_until_the_position_is_decided(
    shop, new_engine, database
):
    shop.publish("old")
    address = urllib.parse.urlsplit(servers.redis_url())
    with TcpGate((address.hostname, address.port)) as gate:
        app = shop.consumer(new_engine(), broker=f"redis://127.0.0.1:{gate.port}{address.path}")

        def detail():
            return app.health().components["consumers"].detail

        try:
            with gate.shut():
                app.start()
                assert not app.health().is_ready
            eventually(lambda: 'start="now"' in detail(), detail)
            assert not app.health().is_ready
            assert offsets(database) == []

            app.seek(shop.topic, to="now")
            shop.publish("new")
            eventually(lambda: shop.handled and app.health().is_ready, detail)
        finally:
            app.shutdown()

    assert shop.handled == ["new"]


@on_redis
def test_a_process_that_does_not_consume_needs_neither_a_choice_nor_the_table(
    shop, new_engine, database
):
    shop.publish("old")
    execute(database, "ALTER TABLE durable_position RENAME TO hidden_position")
    try:
        with shop.consumer(new_engine(), roles=["write", "relay"]) as app:
            assert app.is_running
    finally:
        execute(database, "ALTER TABLE hidden_position RENAME TO durable_position")


@pytest.mark.parametrize(
    ("broker", "setting", "value"),
    [
        ("redis://127.0.0.1:1/0", "redis.new-group-starts-at", "newest"),
        ("kafka://127.0.0.1:1", "kafka.auto-offset-reset", "latest"),
    ],
)
def test_a_brokers_own_setting_is_refused(new_engine, broker, setting, value):
    router = Router()
    router.subscriber("billing", event_type=Step, topic="orders")(lambda _: None)
    app = an_app(new_engine(), {setting: value}, routers=[router], broker=broker, topic="invoices")

    with pytest.raises(ConfigurationError, match=f'{setting} applies only .* start="now"'):
        app.start()


@pytest.mark.parametrize("broker", [None, "redis://127.0.0.1:1/0"])
def test_two_subscribers_of_a_topic_must_agree(new_engine, broker):
    app = an_app(new_engine(), broker=broker, topic=broker and "invoices")
    app.subscriber("a", event_type=Step, topic="orders", start="now")(lambda _: None)
    app.subscriber("b", event_type=Step, topic="orders")(lambda _: None)
    app.subscriber("c", event_type=Echo, topic="others", start="earliest")(lambda _: None)

    with pytest.raises(SubscriptionError, match="'d': it has start='earliest' for topic orders"):
        app.subscriber("d", event_type=Step, topic="orders", start="earliest")(lambda _: None)


@pytest.mark.parametrize(
    ("broker", "arguments", "problem"),
    [
        ("redis://127.0.0.1:1/0", {"topic": "orders", "start": "latest"}, "start must be"),
        ("redis://127.0.0.1:1/0", {"start": "now"}, "only to another service's topic"),
        ("amqp://127.0.0.1:1/", {"topic": "orders", "start": "earliest"}, "RabbitMQ keeps no"),
    ],
)
def test_a_start_that_cannot_take_effect_is_refused(new_engine, broker, arguments, problem):
    app = an_app(new_engine(), broker=broker, topic="invoices")
    app.subscriber("valid", event_type=Echo, topic="others", start="now")(lambda _: None)

    with pytest.raises(SubscriptionError, match=problem):
        app.subscriber("billing", event_type=Step, **arguments)(lambda _: None)
