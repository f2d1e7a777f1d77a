"""Routers, and the topics and startup log of subscribers."""

import logging
import secrets

import pytest
import redis
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import MessageContext, Router
from tests.adapters.app.shop import QUICK_RETRY, Order, Paid, Shipped, an_app, database
from tests.support import servers
from tests.support.waiting import eventually

_UNUSED_BROKER = {"broker": "redis://127.0.0.1:1", "topic": "shop", "group": "billing"}


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def pay(app, order_id):
    with app.session() as session, session.begin():
        session.add(Order(id=order_id).pay(5))


def test_a_router_serves_several_applications_and_may_grow_until_one_starts(engine):
    router, seen = Router(), []
    router.subscriber("early", event_type=Paid)(lambda event: seen.append("early"))
    apps = [an_app(engine, routers=[router]) for _ in range(2)]
    router.subscriber("late", event_type=Paid)(lambda event: seen.append("late"))

    for number, app in enumerate(apps):
        with app:
            pay(app, number)
            assert app.wait_until_idle()
            with pytest.raises(SubscriptionError, match="before the application starts"):
                router.subscriber("too late", event_type=Paid)(print)

    assert seen == ["early", "late"] * 2


def test_a_late_mistake_on_a_router_fails_every_start(engine):
    router = Router()
    app = an_app(engine, events=[Paid], routers=[router])
    router.subscriber("tracking", event_type=Shipped)(lambda event: None)

    for _ in range(2):
        with pytest.raises(SubscriptionError, match=r"add Shipped to .*events="):
            app.start()


@pytest.mark.parametrize("routers", [Router(), [Router], ["billing"]])
def test_routers_must_be_a_list_of_routers(engine, routers):
    with pytest.raises(TypeError, match="routers must be a list of routers"):
        an_app(engine, routers=routers)


@pytest.mark.parametrize("topic", ["", [], 5, ["payments", None], "not a topic"])
def test_an_invalid_topic_is_rejected_when_it_is_declared(engine, topic):
    app = an_app(engine, **_UNUSED_BROKER)

    with pytest.raises(SubscriptionError, match=r"subscriber 'receipt': .*topic"):
        app.subscriber("receipt", event_type=Paid, topic=topic)(lambda event: None)


def test_subscribers_of_one_event_cannot_name_different_topics(engine):
    app = an_app(engine, **_UNUSED_BROKER)
    app.subscriber("eu", event_type=Paid, topic="eu")(lambda event: None)

    with pytest.raises(SubscriptionError, match=r"pass topic=\['eu', 'us'\] to each"):
        app.subscriber("us", event_type=Paid, topic="us")(lambda event: None)


@pytest.fixture
def name():
    name = f"routers-{secrets.token_hex(6)}"
    yield name
    with redis.Redis.from_url(servers.redis_url()) as client:
        for key in client.scan_iter(f"*{name}*", count=1000):
            client.delete(key)


@pytest.mark.service("redis")
def test_a_subscriber_consumes_another_topic_and_sees_its_attempts(engine, name, caplog):
    caplog.set_level(logging.INFO)
    broker, theirs, seen = servers.redis_url(), f"{name}-payments", []
    publisher = an_app(engine, broker=broker, topic=theirs, roles="write")
    consumer = an_app(
        sa.create_engine(engine.url, poolclass=sa.NullPool),
        broker=broker,
        topic=name,
        group=name,
        roles="consume",
    )

    @consumer.subscriber("receipt", topic=theirs, retry=QUICK_RETRY)
    def receipt(event: Paid, context: MessageContext):
        seen.append((context.topic, context.subscriber, context.attempt))
        assert context.attempt == 2

    with publisher, consumer:
        pay(publisher, 1)
        eventually(lambda: len(seen) == 2)
        (lag,) = [result for result in consumer.run_checks() if result.check == "consumer-lag"]

    assert seen == [(theirs, "receipt", 1), (theirs, "receipt", 2)]
    assert f"subscriber 'receipt' handles app.order.paid from {theirs} with" in caplog.text
    assert [topic_lag.topic for topic_lag in lag.topics] == [theirs]
    with redis.Redis.from_url(broker) as client:
        assert not client.exists(name)


@pytest.mark.service("redis")
@pytest.mark.parametrize(("roles", "warns"), [("consume", True), ("write,relay", False)])
def test_a_consuming_process_without_subscribers_warns(engine, name, caplog, roles, warns):
    with an_app(engine, broker=servers.redis_url(), topic=name, group=name, roles=roles):
        pass

    assert ("has no subscriber, so this process consumes nothing" in caplog.text) is warns
