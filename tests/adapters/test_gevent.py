"""Under gevent's monkey-patching an adapter either works or raises at start."""

import pytest

from tests.adapters.rabbitmq.space import a_space
from tests.adapters.redis.shop import a_client, forget, unique
from tests.databases import own_database
from tests.script import run_script

PATCH = "from gevent import monkey; monkey.patch_all()\n"

# Concurrent greenlets commit events, first for the relay alone, then with the eager publisher.
SERVICE = """
import collections, datetime as dt, os
import gevent, sqlalchemy as sa
from sqlalchemy import orm
from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher, EventEncoding, OutboxRelay, OutboxRelayConfig,
)
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutbox, SqlAlchemyOutboxStore, create_sqlite_engine, metadata,
)

url = sa.make_url(os.environ["DATABASE"])
is_sqlite = url.get_backend_name() == "sqlite"
engine = create_sqlite_engine(url.database) if is_sqlite else sa.create_engine(url)
metadata.create_all(engine)
store = SqlAlchemyOutboxStore(engine)
handled = collections.defaultdict(dict)

def handle(event):
    gevent.sleep(0.001)
    handled[event.aggregate_id][event.total] = None

def serve(eager, totals):
    encoding = EventEncoding(serializer=events.serializer)
    outbox = SqlAlchemyOutbox(store=store, encoding=encoding, eager=eager)
    sessions = orm.sessionmaker(engine)
    outbox.attach(sessions)

    def request(order):
        for total in totals:
            with sessions.begin() as session:
                event = OrderPaid(aggregate_id=order, total=total)
                outbox.recorder(session).record("shop.order", order, event)
            gevent.sleep(0.001)

    gevent.joinall([gevent.spawn(request, order) for order in "abcd"], raise_error=True)
    while not all(totals[-1] in handled[order] for order in "abcd"):
        gevent.sleep(0.01)

events.register_subscriber("stock", OrderPaid, handle)
config = OutboxRelayConfig(poll_interval=dt.timedelta(milliseconds=50))
with events, OutboxRelay(store=store, publisher=events, config=config) as relay:
    serve(None, range(5))
    eager = EagerOutboxPublisher(store=store, publisher=events, wake_relay=relay.wake)
    serve(eager, range(5, 10))
    eager.shutdown()
print([list(totals) for totals in handled.values()])
"""


def assert_delivers_in_order(setup, database, folder):
    with own_database(database, folder) as url:
        done = run_script(PATCH + setup, SERVICE, timeout_seconds=100, variables={"DATABASE": url})
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert "monkey-patched" not in done.stderr
    assert done.stdout.strip() == str([list(range(10))] * 4)


def on_broker(broker, topic, group):
    return (
        f"from tests.adapters.{broker}.shop import OrderPaid, an_event_manager\n"
        f"events = an_event_manager({topic!r}, consumer_group={group!r})\n"
    )


@pytest.mark.parametrize("manager", ["InMemoryEventManager", "ThreadPoolEventManager"])
def test_local_managers_and_sqlite_work(tmp_path, manager):
    setup = (
        f"from pragmatic_ddd_local import {manager}\n"
        "from tests.adapters.rabbitmq.shop import OrderPaid, a_serializer\n"
        f"events = {manager}(serializer=a_serializer())\n"
    )
    assert_delivers_in_order(setup, "sqlite", tmp_path)


@pytest.mark.service("rabbitmq", "postgresql")
def test_rabbitmq_and_postgresql_work(tmp_path):
    with a_space() as space:
        setup = on_broker("rabbitmq", space.exchange, space.group)
        assert_delivers_in_order(setup, "postgresql", tmp_path)


@pytest.mark.service("redis", "mariadb")
def test_redis_and_mariadb_work(tmp_path):
    name = unique("gevent")
    with a_client() as client:
        try:
            assert_delivers_in_order(on_broker("redis", name, name), "mariadb", tmp_path)
        finally:
            forget(client, name)


def test_kafka_raises_at_start():
    setup = PATCH + on_broker("kafka", "unused", None)

    done = run_script(setup, "events.start()", timeout_seconds=100)

    assert "ConfigurationError: KafkaEventManager needs native threads, but gevent" in done.stderr


def test_an_event_manager_warns_if_gevent_patched_after_the_import():
    setup = on_broker("rabbitmq", "unused", None) + PATCH

    done = run_script(setup, "events.start()", timeout_seconds=100)

    assert done.returncode == 0, done.stderr
    assert "RabbitMqEventManager: gevent monkey-patched threading after" in done.stderr


def test_the_relay_raises_if_gevent_patched_after_the_import(tmp_path):
    setup = (
        "from pragmatic_ddd_local import InMemoryEventManager\n"
        "from tests.adapters.rabbitmq.shop import OrderPaid, a_serializer\n"
        "events = InMemoryEventManager(a_serializer())\n"
    )
    variables = {"DATABASE": f"sqlite:///{tmp_path}/shop.db"}

    done = run_script(setup + PATCH, SERVICE, timeout_seconds=100, variables=variables)

    assert "ConfigurationError: outbox-relay: gevent monkey-patched" in done.stderr
