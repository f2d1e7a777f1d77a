"""A subclass or a wrapper of an event manager sees every message, and loses no option."""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa
from opentelemetry.sdk.trace import TracerProvider

from pragmatic_ddd import IEventManager
from pragmatic_ddd.application.outbox.sending.ordered import is_pipelined, publishes_runs
from pragmatic_ddd.errors import ConfigurationError, EventPublishError, SubscriptionError
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_opentelemetry import Tracing
from pragmatic_ddd_redis import RedisStreamsEventManager
from tests.support.custom_broker import CustomBroker, custom_broker, topics_with
from tests.support.durable.service import Step, publish
from tests.support.shops.redis import a_client, a_config, entries, forget, unique
from tests.support.waiting import eventually


def signed(message):
    return attrs.evolve(message, headers={**message.headers, "signature": "valid"})


class SigningSubclass(RedisStreamsEventManager):
    def publish_stored(self, message):
        return super().publish_stored(signed(message))


class SigningWrapper:
    def __init__(self, inner):
        self._inner = inner

    def publish_stored(self, message):
        return self._inner.publish_stored(signed(message))

    def __getattr__(self, name):
        return getattr(self._inner, name)


class PlainSubclass(RedisStreamsEventManager):
    pass


def sign_on_instance(manager):
    original = manager.publish_stored
    manager.publish_stored = lambda message: original(signed(message))
    return manager


SIGNING = {
    "subclass": SigningSubclass,
    "instance attribute": lambda *arguments: sign_on_instance(PlainSubclass(*arguments)),
    "wrapper": lambda *arguments: SigningWrapper(RedisStreamsEventManager(*arguments)),
}


@pytest.fixture
def service(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")

    def create(event_manager, **options):
        metadata = sa.MetaData()
        options = {"settings": {"outbox.poll-interval": "50ms"}, "tracing": False} | options
        app = Application.service(
            "shop", engine, metadata=metadata, events=[Step], event_manager=event_manager, **options
        )
        metadata.create_all(engine)
        return app

    yield create
    engine.dispose()


@pytest.fixture
def topic():
    topic = unique("signed")
    yield topic
    with a_client() as client:
        forget(client, topic)


def on_redis(kind, topic):
    return lambda serializer: kind(a_config(partitions=1), serializer, topics_with(topic))


def signatures(topic, count):
    with a_client() as client:
        eventually(lambda: len(entries(client, topic)) >= count)
        return [b"signature" in fields.get(b"ce_headers", b"") for fields in entries(client, topic)]


@pytest.mark.service("redis")
@pytest.mark.parametrize("is_traced", [False, True], ids=["plain", "traced"])
@pytest.mark.parametrize("kind", SIGNING.values(), ids=SIGNING)
def test_an_override_sees_the_messages_of_both_paths(service, topic, kind, is_traced):
    def create(serializer):
        manager = on_redis(kind, topic)(serializer)
        return Tracing(TracerProvider()).event_manager(manager) if is_traced else manager

    writer = service(create, roles=[])
    publish(writer, "a b c")
    with service(create, roles=["relay"]):
        assert signatures(topic, 3) == [True] * 3
        publish(writer, "d1 d2 d3")
        assert signatures(topic, 6) == [True] * 6
    with service(create, roles=["write"]) as app:
        publish(app, "e1 e2 f")
        assert signatures(topic, 9) == [True] * 9


@pytest.mark.service("redis")
def test_an_override_after_the_start_sees_each_message_and_can_fail_it(service, topic):
    create = on_redis(PlainSubclass, topic)
    with service(create, roles=["relay"]) as app:
        sign = sign_on_instance(app.event_manager).publish_stored

        def reject_b(message):
            if message.aggregate_id == "b":
                raise EventPublishError(message.message_id, topic, "it has no key")
            return sign(message)

        app.event_manager.publish_stored = reject_b
        publish(service(create, roles=[]), "a1 a2 b1 b2 c")

        assert signatures(topic, 3) == [True] * 3
        assert app.wait_until_idle(dt.timedelta(milliseconds=100)) is False
        assert signatures(topic, 3) == [True] * 3


@pytest.mark.parametrize(
    ("package", "name"),
    [
        ("kafka", "KafkaEventManager"),
        ("rabbitmq", "RabbitMqEventManager"),
        ("redis", "RedisStreamsEventManager"),
        ("rocketmq", "RocketMqEventManager"),
        ("rocketmq_grpc", "RocketMqGrpcEventManager"),
    ],
)
def test_only_an_override_ends_the_batches_of_a_built_in_manager(package, name):
    module = pytest.importorskip(f"pragmatic_ddd_{package}.event_manager", exc_type=ImportError)
    built_in = getattr(module, name)
    members = {"publishes_runs": True}
    plain = object.__new__(type("Plain", (built_in,), members))
    signing = object.__new__(type("Signing", (built_in,), members | {"publish_stored": signed}))

    assert is_pipelined(plain) or publishes_runs(plain)
    assert not is_pipelined(signing)
    assert not publishes_runs(signing)


def test_a_forwarding_wrapper_gets_the_metrics_and_formats(service):
    metrics = CountingMetrics()

    app = service(
        lambda serializer: SigningWrapper(custom_broker("orders")(serializer)),
        metrics=metrics,
        formats={"orders": lambda _: None},
    )

    with app:
        assert app.event_manager.metrics is metrics
        assert list(app.event_manager.formats) == ["orders"]


def test_a_wrapped_manager_may_have_a_format_for_a_topic_that_the_service_does_not_use(service):
    router = Router()
    router.subscriber("desk", event_type=Step)(lambda event: None)

    def create(serializer):
        formats = {"unused": lambda _: None}
        return SigningWrapper(CustomBroker(serializer, topics_with("orders"), formats=formats))

    with service(create, routers=[router]) as app:
        assert list(app.event_manager.formats) == ["unused"]


def test_a_wrapper_that_cannot_store_is_refused_only_if_it_must_consume(service):
    def create(serializer):
        inner = custom_broker("orders")(serializer)
        names = [*IEventManager.__abstractmethods__, "consume_from"]
        return type("Explicit", (), {name: getattr(inner, name) for name in names})()

    def app_with(**options):
        router = Router()
        router.subscriber("desk", event_type=Step, **options)(lambda event: None)
        return service(create, routers=[router])

    with pytest.raises(ConfigurationError, match=r"Explicit .*\(missing store_with\).*topic="):
        app_with(topic="orders").start()
    with app_with() as app:
        assert app.health().is_live


def test_a_wrapper_that_hides_its_event_manager_is_told_to_keep_start(service):
    def create(serializer):
        inner = RedisStreamsEventManager(a_config(), serializer, topics_with("invoices"))
        names = [*IEventManager.__abstractmethods__, "consume_from", "store_with"]
        return type("Explicit", (), {name: getattr(inner, name) for name in names})()

    router = Router()
    router.subscriber("desk", event_type=Step, topic="orders", start="now")(lambda event: None)

    with pytest.raises(SubscriptionError, match=r"inside Explicit, .*__getattr__, and keep start"):
        service(create, routers=[router])
