"""A wiring mistake fails at construction or start, and the error names the fix."""

import functools
import importlib.metadata
import traceback

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine
from tests.adapters.app.shop import Base, Order, Paid, Shipped, an_app, database

_KAFKA = "kafka://127.0.0.1:29092"
_SECRET = "top" + "secret"


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"engine": f"postgresql://shop:{_SECRET}@db/shop"}, "engine must be the result of"),
        ({"engine": sa.create_engine("postgresql+asyncpg://")}, "asyncpg is an async driver"),
        ({"metadata": Base}, r"such as Base\.metadata"),
        ({"events": Paid}, "events must be a list"),
        ({"events": [Paid, Order]}, r"events must be a list .* got .*Order\b.* among them"),
        ({"roles": ["publish"]}, "roles must be among write, relay, consume, got 'publish'"),
        ({"roles": None}, "roles must be"),
        ({"roles": ["relay"]}, "both relay and consume"),
        ({"broker": ""}, "got no scheme"),
        ({"broker": f"shop:{_SECRET}@host:9092"}, "one of kafka://, amqp://.*got no scheme"),
        ({"broker": f"shop:{_SECRET}@host://9092"}, "got no scheme"),
        ({"broker": f"http://shop:{_SECRET}@host"}, "got http://"),
        ({"broker": f"kafka://shop:{_SECRET}@host:9092"}, r"credentials .* kafka\.\* settings"),
        ({"broker": f"amqp://shop:{_SECRET}@host:port/", "topic": "shop"}, "arguments broker"),
        ({"broker": f"redis://shop:{_SECRET}@host:port/", "topic": "shop"}, "arguments broker"),
        ({"broker": _KAFKA}, 'topic: .* topic="shop"'),
        ({"broker": _KAFKA, "topic": "a/b"}, "topic: .*'a/b'"),
        ({"broker": _KAFKA, "topic": ["shop"]}, "topic"),
        ({"broker": _KAFKA, "topic": "shop", "group": 7}, "group"),
        ({"broker": _KAFKA, "event_manager": object()}, "either broker or event_manager"),
        ({"broker": _KAFKA, "topic": "shop", "source": "a shop"}, "source = 'a shop'"),
        ({"event_manager": object()}, "event_manager"),
        ({"settings": {"outbox.pol-interval": "1s"}}, r"in the settings argument.*poll-interval"),
        ({"settings": {"outbox.lease": "1s"}}, "outbox.lease"),
        ({"serializer": OrjsonEventSerializer(EventTypeRegistry(Paid))}, "register Shipped"),
        ({"store": object()}, "store"),
        ({"metrics": object()}, "metrics"),
        ({"headers": {"tenant": "a"}}, "headers"),
        ({"detect_gaps": True}, "detect_gaps"),
    ],
)
def test_an_invalid_argument_is_named_without_showing_a_password(engine, arguments, message):
    with pytest.raises((ConfigurationError, TypeError, ValueError), match=message) as caught:
        an_app(**({"engine": engine} | arguments))

    assert _SECRET not in "".join(traceback.format_exception(caught.value))


def test_settings_come_from_the_environment_unless_an_argument_sets_them(engine, monkeypatch):
    monkeypatch.setenv("OUTBOX_BATCH_SIZE", "many")

    with pytest.raises(ConfigurationError, match="OUTBOX_BATCH_SIZE"):
        an_app(engine)
    an_app(engine, settings={"outbox.batch-size": 7})


def test_a_missing_client_names_the_install_command(engine):
    with pytest.raises(importlib.metadata.PackageNotFoundError):
        importlib.metadata.distribution("rocketmq-python-client")

    with pytest.raises(ConfigurationError, match=r'pip install "\.\[rocketmq-grpc\]"'):
        an_app(engine, broker="rocketmq+grpc://127.0.0.1:8081", topic="shop")


def event_only(event: Paid): ...
def with_session(event: Paid, session: Session): ...
def unannotated(event): ...
def unlisted(event: Shipped): ...
def not_an_event(event: Order): ...
async def awaited(event: Paid, session: Session): ...
def generator(event: Paid):
    yield


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        (unannotated, {}, "annotate .* or pass event_type=; got no annotation$"),
        (not_an_event, {}, "annotate .*Order"),
        (unlisted, {}, r"add Shipped to Application\.service\(events="),
        (awaited, {}, "needs an AsyncEngine"),
        (functools.wraps(awaited)(lambda *_: None), {}, "AsyncEngine"),
        (generator, {}, "must not be a generator"),
        (event_only, {"condition": True}, "condition must be a function"),
        (event_only, {"condition": lambda: True}, "condition must be a function"),
        (event_only, {"depends_on": "mail"}, "depends_on must be a sequence"),
    ],
)
def test_an_invalid_subscriber_is_rejected_where_it_is_declared(engine, handler, options, message):
    app = an_app(engine, events=[Paid])

    with pytest.raises(SubscriptionError, match=f"subscriber 'packing': .*{message}"):
        app.subscriber("packing", **options)(handler)

    app.subscriber("packing")(event_only)  # nothing was registered


def test_a_subscriber_needs_a_unique_name_and_must_precede_the_start(engine):
    app = an_app(engine)
    app.subscriber("packing")(event_only)

    with pytest.raises(SubscriptionError, match="expected a name"):
        app.subscriber(event_only)
    with pytest.raises(SubscriptionError, match="already has a subscriber 'packing'"):
        app.subscriber("packing")(event_only)
    with app, pytest.raises(SubscriptionError, match="before the application starts"):
        app.subscriber("late")(event_only)


def test_an_in_memory_database_stops_the_start():
    with pytest.raises(ConfigurationError, match="single connection"):
        an_app(sa.create_engine("sqlite://")).start()


def test_an_async_engine_rejects_the_sync_forms(tmp_path):
    app = an_app(create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db"))

    with pytest.raises(TypeError, match="async with app"), app:
        pass
    with pytest.raises(TypeError, match=r"async with app\.unit_of_work"), app.unit_of_work():
        pass
    with pytest.raises(SubscriptionError, match="must be an async def"):
        app.subscriber("packing")(with_session)


def test_an_async_handler_must_not_declare_a_sync_session(tmp_path):
    app = an_app(create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db"))

    async def pack(event: Paid, session: Session): ...

    with pytest.raises(SubscriptionError, match="as AsyncSession"):
        app.subscriber("packing")(pack)


def test_a_store_on_another_database_is_rejected(engine, tmp_path):
    store = SqlAlchemyOutboxStore(create_sqlite_engine(tmp_path / "other.db"))

    with pytest.raises(ConfigurationError, match="store: events are written to"):
        an_app(engine, store=store)
