"""What an application and its tools do with a ``BrokerAdapter``."""

import asyncio
import contextlib
import threading

import punq
import pytest
from nats.js.api import DiscardPolicy, RetentionPolicy

from examples.nats_adapter import NatsEventManager
from pragmatic_ddd import IEventManager
from pragmatic_ddd.application.consumer import BrokerAdapter, WireMessage
from pragmatic_ddd.application.consumer.adapter import connection_of
from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.application.outbox.destination.identity import destination_of
from pragmatic_ddd.errors import ConfigurationError, EventUnconfirmedError, SourceUnavailableError
from pragmatic_ddd.ports import ITopicResolver
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from tests.examples.nats_adapter.service import (
    Base,
    Counted,
    applied_numbers,
    count,
    create_app,
    publish,
)
from tests.support.brokers.topics import only
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("nats")

_SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Counted))


@pytest.fixture
def engine(tmp_path):
    engine = create_sqlite_engine(tmp_path / "tally.db")
    yield engine
    engine.dispose()


def ready_app(engine, server, **options):
    app = create_app(engine, server.url, **options)
    Base.metadata.create_all(engine)
    app.create_topics()
    return app


def app_with(adapter_class, engine, server):
    ports = punq.Container().register(IEventManager, adapter_class, url=server.url)
    return ready_app(engine, server, ports=ports)


def broker_problems(app):
    return [found.problem for found in app.diagnose() if found.check in {"broker", "topics"}]


@contextlib.contextmanager
def plain_client(server):
    client = NatsEventManager(_SERIALIZER, server.url)
    with contextlib.closing(connection_of(client)) as connection:
        connection.open()
        yield client, connection


def test_the_application_supplies_topic_group_source_and_metrics(engine, server, caplog):
    metrics = CountingMetrics()
    app = ready_app(engine, server, metrics=metrics)

    with app:
        count(app, 1)
        publish(app, 2, 1)
        eventually(lambda: applied_numbers(engine) == {1: [1], 2: [1]})
        manager = app.event_manager

    assert (manager.source, manager.config.consumer_group) == ("/tally", "tally")
    assert manager.metrics is metrics
    assert destination_of(manager, OutboxRelayConfig()).name == "nats:tally"
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


def test_topic_and_group_can_come_from_the_ports_and_the_settings(engine, server):
    ports = punq.Container().register(IEventManager, NatsEventManager, url=server.url)
    ports.register(ITopicResolver, instance=only("chosen"))
    settings = {"nats.consumer-group": "team"}

    app = create_app(engine, server.url, ports=ports, topic=None, settings=settings)

    assert [result.name for result in app.create_topics(include_consumed=True)] == [
        "chosen",
        "tally",
        "team-dead-letter",
    ]


def test_an_event_without_a_topic_is_rejected_before_the_start(engine):
    with pytest.raises(ConfigurationError, match="topic: pass a valid name"):
        create_app(engine, "nats://127.0.0.1:1", topic=None, events=[Counted], settings={})


def test_doctor_reports_missing_topics_until_they_are_created(engine, server):
    app = create_app(engine, server.url)
    Base.metadata.create_all(engine)

    assert [result.status for result in app.create_topics(dry_run=True)] == ["missing"] * 2
    assert broker_problems(app) == [
        "topic tally does not exist",
        "topic tally-dead-letter does not exist",
    ]
    assert [result.status for result in app.create_topics()] == ["created"] * 2
    assert [result.status for result in app.create_topics()] == ["exists"] * 2
    assert broker_problems(app) == []


def test_a_service_without_subscribers_needs_no_dead_letter_topic(engine, server):
    app = create_app(engine, server.url, routers=[], events=[Counted])

    assert [result.name for result in app.create_topics()] == ["tally"]


def test_the_tools_report_an_outage(engine, server):
    app = ready_app(engine, server)
    server.kill()

    (problem,) = broker_problems(app)
    assert problem.startswith("not connected to nats")
    with pytest.raises(SourceUnavailableError, match="not connected to nats"):
        app.create_topics()


def test_doctor_keeps_the_connection_of_a_running_instance(engine, server):
    instance = NatsEventManager(_SERIALIZER, server.url)
    options = {"ports": None, "event_manager": instance, "serializer": _SERIALIZER}
    app = ready_app(engine, server, **options)

    with app:
        client = instance.client
        assert broker_problems(app) == []
        assert instance.client is client
        assert client.is_connected


def test_a_service_starts_and_commits_during_an_outage(engine, server):
    app = ready_app(engine, server, settings={"outbox.backoff-cap": "1s"})
    server.kill()

    with app:
        count(app, 1)
        eventually(lambda: not app.event_manager.check_health().is_ready)
        server.start()

        eventually(lambda: applied_numbers(engine) == {1: [1]}, seconds=60)
        eventually(lambda: app.event_manager.check_health().is_ready)
        publish(app, 2, 1)
        eventually(lambda: applied_numbers(engine) == {1: [1], 2: [1]}, seconds=60)


def test_a_foreign_message_reaches_its_decoder_or_becomes_a_dead_letter(engine, server):
    def decode(message):
        return Counted(aggregate_id=message.headers["counter"], number=int(message.body))

    app = ready_app(engine, server, formats={"tally": decode})

    with app, plain_client(server) as (client, connection):
        for body in (b"no\r\nnumber", b"7"):
            connection.call(client.send, "tally", 0, WireMessage({"counter": "3"}, body))
        eventually(lambda: applied_numbers(engine) == {3: [7]})

        position = ("tally-dead-letter", 0, "operator")
        connection.call(client.subscribe, *position)
        (letter,) = connection.call(client.receive, *position)

    assert letter.body == b"no\r\nnumber"
    assert (letter.headers["counter"], letter.headers["dead_letter_topic"]) == ("3", "tally")
    assert "ValueError" in letter.headers["dead_letter_error"]


def test_a_failed_acknowledgement_is_not_repeated_on_the_next_connection(engine, server):
    calls = []

    class FailingOnce(NatsEventManager):
        async def receive(self, topic, partition, group):
            received = await super().receive(topic, partition, group)
            # Without ids, only the content tells the next message from a redelivery.
            return [
                WireMessage(message.headers, message.body, handle=(message, self.client))
                for message in received
            ]

        async def acknowledge(self, message):
            original, client = message.handle
            calls.append(client is self.client)
            await super().acknowledge(original)
            if len(calls) == 1:
                raise RuntimeError("the confirmation was lost")

        async def release(self, message):
            await super().release(message.handle[0])

    app = app_with(FailingOnce, engine, server)
    # The application's own connection is down for a moment after the failure.
    publisher = NatsEventManager(_SERIALIZER, server.url)
    publisher.topics = only("tally")

    with app, publisher:
        for number in (1, 2, 3):
            publisher.publish(Counted(aggregate_id="1", number=number))
        eventually(lambda: applied_numbers(engine) == {1: [1, 2, 3]}, seconds=60)

    assert all(calls)


def test_blocking_methods_run_in_the_callers_threads(engine, server):
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def blocking(name):
        def method(self, *arguments):
            call = getattr(NatsEventManager, name)(self, *arguments)
            return asyncio.run_coroutine_threadsafe(call, loop).result(5)

        return method

    names = {*BrokerAdapter.__abstractmethods__, "subscribe", "release"}
    adapter_class = type("Blocking", (NatsEventManager,), {name: blocking(name) for name in names})
    try:
        with app_with(adapter_class, engine, server) as app:
            publish(app, 1, 1)
            publish(app, 1, 2)
            eventually(lambda: applied_numbers(engine) == {1: [1, 2]})
            assert "nats event loop" not in {running.name for running in threading.enumerate()}
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_a_group_that_the_broker_has_lost_is_created_again(engine, server):
    app = ready_app(engine, server)

    with app, plain_client(server) as (client, connection):
        for partition in range(client.config.partitions):
            connection.call(client.jetstream.delete_consumer, "tally", f"tally-{partition}")
        publish(app, 1, 1)

        eventually(lambda: applied_numbers(engine) == {1: [1]})


def test_topics_create_makes_the_broker_keep_events_and_dead_letters_for_the_group(engine, server):
    class KeepsOnlyForGroups(NatsEventManager):
        async def create_topic(self, topic):
            await self.jetstream.add_stream(
                name=topic, subjects=[f"{topic}.*"], retention=RetentionPolicy.INTEREST
            )

    app = app_with(KeepsOnlyForGroups, engine, server)

    with plain_client(server) as (client, connection):
        for topic, partition in (("tally", 3), ("tally-dead-letter", 0)):
            connection.call(client.send, topic, partition, WireMessage({}, b"early"))
            assert connection.call(client.jetstream.stream_info, topic).state.messages == 1
    assert [result.status for result in app.create_topics()] == ["exists"] * 2


def test_topics_create_reports_a_group_that_cannot_be_created(engine, server):
    app = create_app(engine, server.url, group="no.dots")

    assert ("group", "failed") in [(result.kind, result.status) for result in app.create_topics()]


def test_a_full_broker_is_an_outage_that_uses_no_attempt(server):
    manager = NatsEventManager(_SERIALIZER, server.url)
    manager.topics = only("full")
    limits = {"max_bytes": 1, "discard": DiscardPolicy.NEW}
    with plain_client(server) as (client, connection):
        connection.call(
            lambda: client.jetstream.add_stream(name="full", subjects=["full.*"], **limits)
        )

    with manager, pytest.raises(EventUnconfirmedError, match="maximum bytes"):
        manager.publish(Counted(aggregate_id="1", number=1))
