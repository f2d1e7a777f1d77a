"""The contract suite for a ``BrokerAdapter``. It needs the extras ``app`` and ``testing``.

Run it against a real broker::

    class TestMyAdapter(BrokerAdapterContract):
        @pytest.fixture
        def adapter(self, server):
            return AdapterUnderTest(
                create=lambda serializer: MyAdapter(serializer, server.url),
                outage=server.stopped,
            )
"""

import contextlib
import datetime as dt
import time
import uuid
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, ClassVar, Final

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.consumer.adapter import BrokerAdapter, connection_of, partition_of
from pragmatic_ddd.application.consumer.adapter_connection import AdapterConnection
from pragmatic_ddd.application.consumer.wire_message import WireMessage, attributes_in, headers_of
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.application.outbox import EventEncoding, OutboxRelay
from pragmatic_ddd.application.topic_setup import SetupStatus, TopicOptions
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd.ports import IEventMetrics, IEventSerializer
from pragmatic_ddd.testing.broker import (
    BrokerContract,
    BrokerEngineContract,
    BrokerMessage,
    ContractOutbox,
    IBrokerUnderTest,
)
from pragmatic_ddd.testing.broker.binding import (
    ORDER_ADVICE,
    ParcelDesk,
    Stored,
    expect_numbers,
    parcels,
)
from pragmatic_ddd.testing.event_manager import CONTRACT_EVENTS, EventManagerContract, ParcelSent
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, outbox_table

__all__ = ["AdapterUnderTest", "BrokerAdapterContract"]

_Client = tuple[BrokerAdapter, AdapterConnection]

_SERIALIZER: Final = OrjsonEventSerializer(EventTypeRegistry(*CONTRACT_EVENTS))
_EVERY_BYTE: Final = bytes(range(256))
# A client or a framing may strip, split or skip these.
_FRAGILE_BODIES: Final = (b"", b" \t\r\n", b"\n\r\n text \r\n\n", b"\0\0", b"")
_RETRY_BACKOFF: Final = dt.timedelta(milliseconds=100)
_SHUTDOWN_TIMEOUT: Final = dt.timedelta(seconds=2)


@attrs.frozen(kw_only=True)
class AdapterUnderTest:
    """An adapter's class, and the means to disturb its broker.

    Attributes:
        create: Takes a serializer, and returns a new adapter for the broker.
        outage: Returns a context manager that stops the broker, and starts it again with its data.
        silence: Returns a context manager during which the broker keeps its connections, but does
            not respond, as after ``SIGSTOP``. Without it, those tests are skipped.
    """

    create: Callable[[IEventSerializer], BrokerAdapter]
    outage: Callable[[], AbstractContextManager[object]]
    silence: Callable[[], AbstractContextManager[object]] | None = None


@attrs.frozen
class _OneTopic:
    name: str

    def resolve(self, event_type: str, *, subscriber: str | None = None) -> str:
        return self.name


class _BinarySerializer:
    content_type = "application/octet-stream"

    def serialize(self, event: DomainEvent) -> bytes:
        return _EVERY_BYTE + _SERIALIZER.serialize(event)

    def deserialize(self, payload: bytes, *, event_type: str, event_version: int) -> DomainEvent:
        text = payload.removeprefix(_EVERY_BYTE)
        return _SERIALIZER.deserialize(text, event_type=event_type, event_version=event_version)


class _Broker:
    """An ``IBrokerUnderTest`` that reads the broker through the adapter, in a group of its own."""

    def __init__(self, adapter: AdapterUnderTest, attempts: int) -> None:
        suffix = uuid.uuid4().hex[:16]
        self.topic = f"topic-{suffix}"
        self.group = f"group-{suffix}"
        self.managers: list[BrokerAdapter] = []
        self._adapter = adapter
        self._attempts = attempts
        self._reader_group = f"reader-{suffix}"
        self._read: defaultdict[str, list[BrokerMessage]] = defaultdict(list)

    def create_topics(self) -> None:
        with self.client() as (client, connection):
            for topic in (self.topic, self.group + DEAD_LETTER_SUFFIX):
                connection.call(client.create_topic, topic)
                for partition in range(client.config.partitions):
                    connection.call(client.subscribe, topic, partition, self._reader_group)

    def manager(
        self,
        *,
        topic: str | None = None,
        group: str | None = None,
        metrics: IEventMetrics | None = None,
    ) -> BrokerAdapter:
        manager = self._adapter.create(_SERIALIZER)
        manager.topics = _OneTopic(self.topic if topic is None else topic)
        if metrics is not None:
            manager.metrics = metrics
        manager.config = attrs.evolve(
            manager.config,
            consumer_group=group or self.group,
            max_attempts=self._attempts,
            retry_backoff_base=_RETRY_BACKOFF,
            shutdown_timeout=_SHUTDOWN_TIMEOUT,
        )
        self.managers.append(manager)
        return manager

    def messages(self, topic: str | None = None) -> Sequence[BrokerMessage]:
        name = topic or self.topic
        with self.client() as (client, connection):

            def read(partition: int) -> None:
                position = (name, partition, self._reader_group)
                connection.call(client.subscribe, *position)
                while batch := connection.call(client.receive, *position):
                    for message in batch:
                        attributes = attributes_in(message.headers)
                        found.append(BrokerMessage(attributes=attributes, body=message.body))
                        connection.call(client.acknowledge, message)

            found = self._read[name]
            with ThreadPoolExecutor(client.config.partitions) as threads:
                list(threads.map(read, range(client.config.partitions)))
        return list(found)

    def dead_letters(self) -> Sequence[BrokerMessage]:
        return self.messages(self.group + DEAD_LETTER_SUFFIX)

    def send_foreign(self, body: bytes, attributes: Mapping[str, str]) -> None:
        with self.client() as (client, connection):
            partition = partition_of("p-1", client.config.partitions)
            message = WireMessage(headers_of(attributes), body)
            connection.call(client.send, self.topic, partition, message)

    def round_trip(self, bodies: Sequence[bytes], seconds: float) -> list[list[WireMessage]]:
        """Send the bodies to every partition, and return what each one delivers of them."""
        end = WireMessage({"ce-id": "end"}, b"end")
        with self.client() as (client, connection):

            def exchange(partition: int) -> list[WireMessage]:
                position = (self.topic, partition, self._reader_group)
                connection.call(client.subscribe, *position)
                for number, body in enumerate(bodies):
                    message = WireMessage({"ce-id": f"{partition}-{number}"}, body)
                    connection.call(client.send, self.topic, partition, message)
                connection.call(client.send, self.topic, partition, end)
                received: dict[str | None, WireMessage] = {}  # a duplicate is allowed
                deadline = time.monotonic() + seconds
                while "end" not in received and time.monotonic() < deadline:
                    for message in connection.call(client.receive, *position):
                        received.setdefault(attributes_in(message.headers).get("id"), message)
                        connection.call(client.acknowledge, message)
                received.pop("end", None)
                return list(received.values())

            with ThreadPoolExecutor(client.config.partitions) as threads:
                return list(threads.map(exchange, range(client.config.partitions)))

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        with self._adapter.outage():
            yield

    @contextlib.contextmanager
    def silence(self) -> Iterator[None]:
        if self._adapter.silence is None:
            pytest.skip("this AdapterUnderTest has no silence")
        with self._adapter.silence():
            yield

    @contextlib.contextmanager
    def client(self) -> Iterator[_Client]:
        client = self._adapter.create(_SERIALIZER)
        with contextlib.closing(connection_of(client)) as connection:
            connection.open(retries=False)
            yield client, connection


class BrokerAdapterContract(EventManagerContract, BrokerContract, BrokerEngineContract):
    """Tests order, redelivery, dead letters, outages, an application and binary payloads.

    Provide the fixture ``adapter``. Each test creates topics and groups with new names, and does
    not delete them. Set ``error_of_missing_topic = None`` if a send creates its topic, and
    ``keeps_for_new_groups = False`` if a new group does not receive earlier messages.
    """

    delay: ClassVar[dt.timedelta | None] = None
    misnamed_topic: ClassVar[str | None] = "a b"
    error_of_missing_topic: ClassVar[type[EventPublishError] | None] = EventPublishError

    @pytest.fixture
    @abstractmethod
    def adapter(self) -> AdapterUnderTest:
        """Return the adapter's factory, and the means to disturb its broker."""

    @pytest.fixture
    def broker(self, adapter: AdapterUnderTest) -> Iterator[IBrokerUnderTest]:
        """Return a new topic and group."""
        broker = _Broker(adapter, self.attempts)
        broker.create_topics()
        self.largest_body_bytes = broker.manager().config.largest_body_bytes  # type: ignore[misc]  # for this test only
        yield broker
        for manager in broker.managers:
            manager.shutdown()

    @pytest.fixture
    def stored(self) -> Stored:
        """Return a function that encodes an event as the application does."""
        encoding = EventEncoding(serializer=_SERIALIZER)
        return lambda event: encoding.encode(event, aggregate_type="contract.parcel")

    @pytest.fixture
    def outbox(self, tmp_path: Path) -> Iterator[ContractOutbox]:
        """Return an empty outbox on SQLite."""
        engine = create_sqlite_engine(tmp_path / "outbox.db")
        metadata = sa.MetaData()
        store = SqlAlchemyOutboxStore(engine, outbox_table(metadata))
        metadata.create_all(engine)
        yield ContractOutbox(
            store=store,
            relay_once=lambda publisher: OutboxRelay(store=store, publisher=publisher).run_once(),
        )
        engine.dispose()

    def test_durable_subscriber_handles_each_event_once_and_in_order(
        self, adapter: AdapterUnderTest, broker: IBrokerUnderTest, tmp_path: Path
    ) -> None:
        desk = ParcelDesk()
        first, second, third = parcels("p-1", 3)

        with _service(adapter, broker, _SERIALIZER, desk, tmp_path) as app:
            app.event_manager.publish_all([first, first, second, first, third])
            self._wait_until(lambda: third.number in desk.numbers_done("p-1"), desk.done.so_far)

        expect_numbers(desk.numbers_tried("p-1"), [0, 1, 2])

    def test_binary_payload_reaches_a_durable_subscriber_unchanged(
        self, adapter: AdapterUnderTest, broker: IBrokerUnderTest, tmp_path: Path
    ) -> None:
        desk = ParcelDesk()
        serializer = _BinarySerializer()
        (event,) = parcels("p-1", 1)

        with _service(adapter, broker, serializer, desk, tmp_path) as app:
            app.event_manager.publish(event)
            ((_, handled),) = desk.done.wait_for(1, self._seconds)

        (found,) = broker.messages()
        _expect(found.body, serializer.serialize(event))
        _expect(found.attributes["datacontenttype"], serializer.content_type)
        _expect(handled, event)

    def test_message_stays_in_its_partition(self, broker: _Broker) -> None:
        count = 12

        delivered = broker.round_trip([b"text"] * count, self._seconds)

        for partition, messages in enumerate(delivered):
            _expect(
                [attributes_in(message.headers).get("id") for message in messages],
                [f"{partition}-{number}" for number in range(count)],
                "Use the argument partition in send and receive, and keep the order and headers",
            )

    def test_message_body_is_unchanged_even_if_empty_or_blank(self, broker: _Broker) -> None:
        for messages in broker.round_trip(_FRAGILE_BODIES, self._seconds):
            _expect(
                [message.body for message in messages],
                list(_FRAGILE_BODIES),
                "Do not strip, split or decode a body, and deliver an empty one as a message",
            )

    def test_message_ids_are_unique_within_the_topic(self, broker: _Broker) -> None:
        """A decoder may derive an event's id from it, so an equal id would drop that event."""
        delivered = broker.round_trip([b"text"] * 2, self._seconds)

        ids = [message.id for messages in delivered for message in messages if message.id]
        _expect(
            ids,
            list(dict.fromkeys(ids)),
            "Give each message of a topic its own id, across all partitions, or omit the id",
        )

    def test_unacknowledged_message_blocks_its_partition_and_is_redelivered(
        self, broker: _Broker
    ) -> None:
        """The first worker disconnects without a release, as if it had crashed."""
        position = (broker.topic, 0, broker.group)
        held: list[bytes] = []
        taken_over: list[bytes] = []
        ids: defaultdict[bytes, list[str]] = defaultdict(list)

        def receive(worker: _Client, bodies: list[bytes], *, acknowledges: bool) -> list[bytes]:
            adapter, connection = worker
            for message in connection.call(adapter.receive, *position):
                bodies.append(message.body)
                ids[message.body].append(message.id)
                if acknowledges:
                    connection.call(adapter.acknowledge, message)
            return bodies

        with broker.client() as successor:
            with broker.client() as crashing:
                adapter, connection = crashing
                connection.call(adapter.subscribe, *position)
                connection.call(adapter.send, broker.topic, 0, WireMessage({}, b"first"))
                self._wait_until(
                    lambda: bool(receive(crashing, held, acknowledges=False)), lambda: held
                )
                adapter, connection = successor
                connection.call(adapter.send, broker.topic, 0, WireMessage({}, b"second"))
                connection.call(adapter.subscribe, *position)
                receive(successor, taken_over, acknowledges=True)
            self._wait_until(
                lambda: b"second" in receive(successor, taken_over, acknowledges=True),
                lambda: taken_over,
            )

        _expect(
            list(dict.fromkeys(taken_over)),
            [b"first", b"second"],
            f"Turn off automatic acknowledgement. {ORDER_ADVICE}",
        )
        first_id, *later_ids = ids[b"first"]
        _expect(set(later_ids), {first_id}, "Keep a message's id for each redelivery, or omit it")

    def test_missing_topic_is_reported_until_it_is_created(self, broker: _Broker) -> None:
        manager = broker.manager()
        topic = f"{broker.topic}-new"
        creates_on_send = self.error_of_missing_topic is None

        before = [finding.problem for finding in manager.diagnose([topic])]
        results = manager.create_topics([topic], TopicOptions())

        if before or not creates_on_send:
            _expect(before, [f"topic {topic} does not exist"])
            _expect(results[0].status, SetupStatus.CREATED)
        _expect(list(manager.diagnose([topic, broker.topic])), [])

    def test_diagnosis_reports_an_outage(self, broker: _Broker) -> None:
        with broker.outage():
            findings = broker.manager().diagnose([broker.topic])

        _expect([finding.check for finding in findings], ["broker"])


@contextlib.contextmanager
def _service(
    adapter: AdapterUnderTest,
    broker: IBrokerUnderTest,
    serializer: IEventSerializer,
    desk: ParcelDesk,
    folder: Path,
) -> Iterator[Application[Any]]:
    """Run a service whose subscriber is the desk."""
    router = Router()

    @router.subscriber("desk", topic=broker.topic)
    def handle(event: ParcelSent) -> None:
        desk.handle(event)

    engine = create_sqlite_engine(folder / "service.db")
    metadata = sa.MetaData()
    app = Application.service(
        "contract",
        engine,
        metadata=metadata,
        routers=[router],
        serializer=serializer,
        event_manager=adapter.create,
        topic=broker.topic,
        group=broker.group,
        settings={},
    )
    metadata.create_all(engine)
    try:
        with app:
            yield app
    finally:
        engine.dispose()


def _expect(actual: object, expected: object, advice: str = "") -> None:
    """Assert with both values in the message, because pytest does not rewrite this package."""
    if actual != expected:
        problem = f"expected {expected!r}, got {actual!r}"
        raise AssertionError(f"{problem}. {advice}" if advice else problem)
