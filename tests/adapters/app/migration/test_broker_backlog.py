"""The migration receives the own events and jobs that an earlier release left on the broker."""

import collections
import contextlib
import copy
import datetime as dt
import functools
import re
import socket
import sys
import threading
import time

import pytest
import redis
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.consumer.adapter import BrokerAdapter
from pragmatic_ddd.application.consumer.adapter_config import BrokerAdapterConfig
from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_app.migration import backlog_ends, heartbeats
from pragmatic_ddd_app.migration.steps import Migration
from tests.adapters.app.migration.former_service import (
    SERIALIZER,
    FormerService,
    Mail,
    Paid,
    Step,
    a_message,
    ids_of,
)
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.waiting import eventually


def over(name):
    return pytest.param(name, marks=pytest.mark.service(name))


on_every_broker = pytest.mark.parametrize(
    "service", [over(name) for name in ("redis", "rabbitmq", "kafka", "rocketmq")], indirect=True
)
on_redis = pytest.mark.parametrize("service", [over("redis")], indirect=True)
on_keeping_brokers = pytest.mark.parametrize(
    "service", [over("redis"), over("rabbitmq")], indirect=True
)


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(heartbeats, "QUIET_PERIOD", dt.timedelta())
    monkeypatch.setattr(backlog_ends, "SILENCE_SECONDS", 0.5)
    monkeypatch.setattr(backlog_ends, "PREFETCH_SECONDS", 0.5)


@pytest.fixture
def engine(request, tmp_path):
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        yield sa.create_engine(url, poolclass=sa.NullPool)


@pytest.fixture
def service(request, engine):
    return FormerService(getattr(request, "param", "redis"), engine)


@contextlib.contextmanager
def another_service_publishing(publish):
    stop = threading.Event()

    def run():
        while not stop.wait(0.02):
            publish(a_message(Paid, 0, "payment"))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def is_migrated(service):
    with service.engine.connect() as connection:
        return bool(connection.scalar(sa.text("SELECT COUNT(*) FROM outbox_format")))


def kept_by_broker(service):
    """Return whether the broker would keep the service's next own event for its group."""
    if service.over == "redis":
        with redis.Redis.from_url(servers.redis_url()) as client:
            return any(map(client.xinfo_groups, client.keys(f"{service.topic}:*")))
    with service.publisher() as publish:
        return "discarded" not in publish(a_message(Step, 99)).text


@on_every_broker
def test_unread_work_is_handled_once_and_before_later_events(service):
    service.install()
    service.consume_once()
    steps = [a_message(Step, number) for number in range(1, 21)]
    mail = a_message(Mail, 1)
    service.publish(*steps, mail, steps[3])  # their rows have been purged

    with service.publisher() as publish, another_service_publishing(publish):
        service.application(["steps", "mails", "payments"]).migrate()

    assert service.stored("steps") == ids_of(steps)
    assert service.stored("mails") == ids_of([mail])
    assert service.stored("payments") == []  # it is new in this release
    assert not any(service.handled.values())
    with service.application() as app:
        with app.engine.begin() as connection:
            app.outbox.recorder(connection).record("order", "a", Step(aggregate_id="a", number=21))
        eventually(lambda: 21 in service.handled["steps"] and service.handled["mails"])
    assert service.handled == {"steps": list(range(1, 22)), "mails": [1], "payments": []}


@on_redis
def test_a_job_is_received_from_a_topic_with_a_format_and_its_events_are_kept(service):
    settings = {"redis.partitions": "1"}  # as a decoder requires
    options = {"formats": {service.topic: lambda _message: None}, "settings": settings}
    service.by_hand = functools.partial(service.by_hand, **settings)
    service.install(settings=settings)
    service.consume_once()
    service.publish(a_message(Step, 1), a_message(Mail, 1), a_message(Step, 2))

    service.application(**options).migrate()

    assert len(service.stored("mails")) == 1
    service.publish(a_message(Step, 3))
    with service.application(**options):
        eventually(lambda: 3 in service.handled["steps"] and service.handled["mails"])
    assert service.handled == {"steps": [1, 2, 3], "mails": [1], "payments": []}


@on_redis
@pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)
@pytest.mark.parametrize("has_topic", [False, True])
def test_a_relay_without_the_routers_keeps_a_job_local_after_the_migration(service, has_topic):
    settings = {f"event.topic.{Mail.event_type}": f"{service.topic}-jobs"} if has_topic else {}
    service.install()
    service.execute("UPDATE durable_subscription SET is_job = 0")
    mail = a_message(Mail, 1)
    service.store.store([mail])
    service.store.close()

    service.application(settings=settings).migrate(skip_broker=True)

    with service.application([], settings=settings, roles="relay") as relay:
        eventually(lambda: relay.store.find(mail.message_id).receipt)
        assert relay.store.find(mail.message_id).receipt == STORED_RECEIPT
    assert service.stored("mails") == ids_of([mail])


@on_redis
def test_a_delivery_that_has_lost_its_queue_precedes_the_unread_work(service):
    service.install()
    service.consume_once()
    service.publish(a_message(Step, 1))
    service.application(named=["steps"]).migrate()  # only to store that delivery
    service.execute("DELETE FROM durable_queue")
    service.forget_migration()
    service.publish(a_message(Step, 2))

    service.application().migrate(drop_topics=[service.topic])

    with service.application():
        eventually(lambda: service.handled["steps"] == [1, 2])


@on_keeping_brokers
@pytest.mark.parametrize(
    ("subscribers", "named", "is_kept"),
    [
        pytest.param(["steps", "mails"], [], False, id="abandoned"),
        pytest.param(["steps", "mails"], ["steps"], True, id="named"),
        pytest.param(["mails"], [], True, id="with other routers"),
    ],
)
def test_the_broker_keeps_events_only_if_they_may_be_consumed(service, subscribers, named, is_kept):
    service.install()
    service.consume_once()

    service.application(subscribers, named=named).migrate()

    assert kept_by_broker(service) is is_kept


@on_redis
def test_a_second_run_repeats_nothing(service, monkeypatch):
    service.install()
    service.consume_once()
    steps = [a_message(Step, 1), a_message(Step, 2)]
    service.store_as_sent(*steps)
    service.publish(*steps)
    with monkeypatch.context() as patch:  # as if it were killed before its last statement
        patch.setattr(Migration, "_record_format", lambda _: sys.exit())
        with pytest.raises(SystemExit):
            service.application().migrate()

    service.application().migrate()

    assert service.stored("steps") == ids_of(steps)


@on_every_broker
def test_another_services_events_on_the_same_topic_are_not_skipped(service):
    subscribers = ["steps", "payments"]
    service.install(subscribers)
    service.consume_once()
    paid = a_message(Paid, 1, "payment")
    service.publish(paid, a_message(Step, 1))

    settings = {f"event.topic.{Paid.event_type}": f"{service.topic}-unused"}  # so it is not own
    service.application(subscribers, named=["payments"], settings=settings).migrate()

    assert service.stored("payments") == ids_of([paid])


@on_redis
def test_the_position_in_a_consumed_topic_outlasts_the_group(service):
    service.install()
    service.consume_once()
    named = service.application(named=["steps", "mails"])
    named.migrate()
    unread = a_message(Step, 2)
    with redis.Redis.from_url(servers.redis_url()) as client:
        for stream in client.keys(f"{service.topic}:*"):
            client.xgroup_destroy(stream, service.group)
    service.publish(unread)

    with named:
        eventually(lambda: unread.message_id in service.stored("steps"))


@on_redis
def test_a_group_that_has_never_read_needs_no_position(service):
    service.install()
    step = a_message(Step, 1)
    service.publish(step)

    service.application().migrate()

    assert service.stored("steps") == ids_of([step])


@on_redis
@pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)
def test_a_lost_position_must_be_set_first(service):
    service.install()
    read = a_message(Step, 1)
    named = service.application(named=["steps", "mails"])
    named.migrate()
    with named:  # leaves a delivery from the topic, as the earlier release did
        service.publish(read)
        eventually(lambda: service.handled["steps"])
    service.store_as_sent(read)
    service.forget_migration()
    service.execute("DELETE FROM durable_position")
    app = service.application()

    with redis.Redis.from_url(servers.redis_url()) as client:
        streams = client.keys(f"{service.topic}:*")
        ends = {stream: client.xinfo_stream(stream)["last-generated-id"] for stream in streams}
        for stream in streams:
            client.xgroup_destroy(stream, service.group)
        unread = a_message(Step, 2)
        service.publish(unread)

        with pytest.raises(ConfigurationError, match=f"from {service.topic} at .* no position"):
            app.migrate()
        assert not is_migrated(service)
        assert service.stored("steps") == ids_of([read])

        for stream, end in ends.items():
            client.xgroup_create(stream, service.group, end)
    app.migrate()

    assert service.stored("steps") == ids_of([read, unread])


@on_redis
@pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)
def test_an_event_that_the_broker_lacks_is_reported_and_not_stored_late(service, caplog):
    service.install()
    service.consume_once()
    discarded = a_message(Step, 1)
    later = a_message(Step, 2)
    service.store_as_sent(discarded, later)
    service.publish(later)

    service.application().migrate()

    assert service.stored("steps") == ids_of([later])
    assert "pragmatic-ddd resend --since" in caplog.text


@on_redis
def test_an_async_engine_receives_the_backlog(service, caplog):
    service.install()
    service.consume_once()
    step = a_message(Step, 1)
    service.store_as_sent(step)
    service.publish(step)
    async_service = copy.copy(service)
    async_service.engine = create_async_engine(
        service.engine.url.set(drivername="sqlite+aiosqlite")
    )

    async_service.application().migrate()

    assert service.stored("steps") == ids_of([step])
    assert "resend" not in caplog.text


@on_redis
def test_a_broker_that_is_down_stops_the_migration_unless_it_is_skipped(service, caplog):
    service.install()
    service.store_as_sent(a_message(Step, 1), a_message(Mail, 2))
    with closed_port() as port:
        app = service.application(broker=f"redis://127.0.0.1:{port}/0")

        with pytest.raises(InfrastructureError, match=r"still on the broker.*--skip-broker"):
            app.migrate()
        assert not is_migrated(service)
        app.migrate(skip_broker=True)

    [since] = re.findall(r"resend --since (\S+)`", caplog.text)
    app = service.application()
    app.operations.resend(since=dt.datetime.fromisoformat(since))
    with app:
        assert app.wait_until_idle()
    assert service.handled == {"steps": [1], "mails": [2], "payments": []}


@on_redis
def test_a_service_without_earlier_subscribers_needs_no_broker(service):
    service.install([])
    service.store_as_sent(a_message(Step, 1))

    with closed_port() as port:
        service.application(broker=f"redis://127.0.0.1:{port}/0").migrate()

    assert is_migrated(service)
    assert service.stored("steps") == []


@on_keeping_brokers
def test_an_own_dead_letter_must_be_redriven_first(service):
    service.install()
    step = a_message(Step, 1)
    manager = service.by_hand(**{f"{service.over}.max-attempts": 1})
    manager.register_subscriber("steps", Step, lambda _: 1 / 0)
    with manager:
        manager.publish_stored(step)
        eventually(lambda: list(manager.dead_letter_queue().read()))
    app = service.application()

    with pytest.raises(ConfigurationError, match=r"1 dead letter of its own events.*former\.step"):
        app.migrate()
    queue = manager.dead_letter_queue()
    queue.redrive([letter.id for letter in queue.read()], lambda _: None)
    app.migrate()

    assert service.stored("steps") == ids_of([step])


class ListAdapter(BrokerAdapter):
    """A custom adapter, which reports no lag. Its one partition is a list."""

    config_prefix = "list"

    def __init__(self, unread, topic):
        super().__init__(SERIALIZER, BrokerAdapterConfig(partitions=1))
        self.topics = only(topic)
        self.unread = unread

    def connect(self):
        pass

    def disconnect(self):
        pass

    def send(self, topic, partition, message):
        self.unread.append(message)
        return "stored"

    def receive(self, topic, partition, group):
        time.sleep(0.01)
        return [self.unread[0]] if self.unread else []

    def acknowledge(self, message):
        self.unread.popleft()

    def has_topic(self, topic):
        return True

    def create_topic(self, topic):
        pass


@pytest.fixture
def list_adapter(service):
    unread = collections.deque()

    def create(_serializer=None):
        return ListAdapter(unread, service.topic)

    service.install(event_manager=create)
    return create


def test_a_custom_adapter_is_read_until_no_earlier_event_arrives(service, list_adapter):
    step = a_message(Step, 1)
    with list_adapter() as publisher:
        for number in range(80):  # they take longer than the silence
            publisher.publish_stored(a_message(Paid, number, "payment"))
        publisher.publish_stored(step)

        with another_service_publishing(publisher.publish_stored):
            service.application(event_manager=list_adapter).migrate()

    assert service.stored("steps") == ids_of([step])


def test_silence_is_not_enough_while_the_outbox_shows_a_missing_event(
    service, list_adapter, monkeypatch
):
    monkeypatch.setattr(backlog_ends, "STALL_SECONDS", 1.0)
    service.store_as_sent(a_message(Step, 1))

    with pytest.raises(InfrastructureError, match="some are missing"):
        service.application(event_manager=list_adapter).migrate()

    assert not is_migrated(service)


@contextlib.contextmanager
def closed_port():
    """Yield a port that refuses connections, and that no other program can take meanwhile."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]
