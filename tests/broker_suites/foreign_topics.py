"""Tests of ``formats`` that each broker adapter inherits."""

import datetime as dt
import secrets
from decimal import Decimal

import attrs
import orjson
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd_app import Application, JavaBroadcastFormat, JavaFormat
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from pragmatic_ddd_rocketmq_remoting.routes import NameServers
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, make_sqlite_safe
from tests import java_peer
from tests.java_peer import VALUES, Paid, Shipped, StockChanged
from tests.support import servers
from tests.support.brokers.catalogue import broker
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 100


class Billed(DomainEvent, name="foreign.billed"):
    amount: Decimal


class Unrecognized(NoMetrics):
    def __init__(self):
        object.__setattr__(self, "groups", [])

    def message_unrecognized(self, group):
        self.groups.append(group)


class ForeignTopicTests:
    """``over`` is a name from ``tests/support/brokers``."""

    over: str
    key = "key-1"
    header = "kind"

    def send(self, topic: str, bodies: list[bytes]) -> None:
        """Send the bodies in order, with ``key``, and with ``header`` set to ``bill``."""
        raise NotImplementedError

    @pytest.fixture
    def topic(self):
        return f"foreign-{secrets.token_hex(6)}"

    @pytest.fixture
    def application(self, tmp_path, topic):
        def create(settings=None, **options):
            over, metadata = broker(self.over), sa.MetaData()
            app = Application.service(
                "shop",
                sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool),
                metadata=metadata,
                broker=over.url,
                topic=topic,
                group=f"{topic}-group",
                settings={**over.settings, "redis.partitions": 1, **(settings or {})},
                **options,
            )
            metadata.create_all(app.engine)
            return app

        return create

    def wire_by_hand(self, topic, settings=None, **options):
        return broker(self.over).wire_by_hand(
            OrjsonEventSerializer(EventTypeRegistry(Billed)),
            topic=topic,
            group=f"{topic}-group",
            settings={"redis.partitions": 1, **(settings or {})},
            **options,
        )

    @pytest.mark.parametrize("wiring", ["service", pytest.param("by hand", marks=pytest.mark.slow)])
    def test_messages_are_handled_once_counted_or_dead_lettered_and_redriven(
        self, application, topic, wiring
    ):
        handled, attempts, names, metrics = [], [], ["amount"], Unrecognized()

        def decode(message):
            if message.body == b"a\0b":
                return None
            data = message.json()
            if "sum" in data:
                attempts.append(message)
            amount = [data[name] for name in names if name in data].pop()
            return Billed(event_id=data["id"], aggregate_id="a", amount=amount)

        app = application(events=[Billed], formats={topic: decode}, metrics=metrics)

        @app.subscriber("ledger")
        def ledger(event: Billed, _: Session) -> None:
            handled.append(str(event.amount))

        if self.over not in ("rabbitmq", "redis"):
            app.create_topics()
        consumer = app
        if wiring == "by hand":  # the application then only reads and redrives the dead letters
            consumer = self.wire_by_hand(topic, formats={topic: decode}, metrics=metrics)
            engine = sa.create_engine(app.engine.url, poolclass=sa.NullPool)
            make_sqlite_safe(engine)
            inbox = SqlAlchemyInbox(sessionmaker(engine))
            inbox.table.create(engine)
            consumer.register_subscriber("ledger", Billed, once(inbox, "ledger", ledger))
        first, unreadable = b'{"id":"1","amount":1.10}', b'{"id":"2","sum":2.20}'
        with consumer:
            self.send(topic, [first, first, b"a\0b", unreadable, b'{"id":"3","amount":3.30}'])
            wait_for(lambda: "3.30" in handled, _PATIENCE_SECONDS, "the last message")
            wait_for(app.dead_letters.search, _PATIENCE_SECONDS, "the dead letter")
            (letter,) = app.dead_letters.search()
            assert (letter.payload, letter.topic, letter.problem) == (unreadable, topic, None)
            names.append("sum")
            assert app.dead_letters.redrive([letter.id]) == 1
            wait_for(lambda: "2.20" in handled, _PATIENCE_SECONDS, "the redriven message")

        assert handled == ["1.10", "3.30", "2.20"]
        assert metrics.groups == [f"{topic}-group"]
        assert (attempts[0].key, attempts[0].headers) == (self.key, {self.header: "bill"})
        assert attempts[-1] == attrs.evolve(attempts[0], redriven_for=f"{topic}-group")

    def test_a_decoder_gets_a_cloud_event_whose_type_is_not_registered(self, application, topic):
        handled, names = [], ["amount"]

        def decode(message):
            if message.attributes["type"] != "com.supplier.billed":
                return None
            amount = [message.json()[name] for name in names if name in message.json()].pop()
            return Billed(aggregate_id="a", amount=amount)

        def envelope(event_id, event_type, **data):
            attributes = {"specversion": "1.0", "source": "/", "id": event_id, "type": event_type}
            return orjson.dumps(attributes | {"data": data})

        app = application(events=[Billed], formats={topic: decode})
        app.subscriber("ledger", event_type=Billed)(lambda event: handled.append(event.amount))
        app.create_topics()
        bodies = [
            envelope("1", "com.supplier.greeted"),
            envelope("2", "com.supplier.billed", sum=2),
            envelope("3", "com.supplier.billed", amount=3),
        ]
        with app:
            self.send(topic, bodies)
            wait_for(lambda: handled, _PATIENCE_SECONDS, "the last message")
            wait_for(app.dead_letters.search, _PATIENCE_SECONDS, "the dead letter")
            (letter,) = app.dead_letters.search()
            names.append("sum")
            assert app.dead_letters.redrive([letter.id]) == 1
            wait_for(lambda: 2 in handled, _PATIENCE_SECONDS, "the redriven message")

        assert handled == [3, 2]

    def test_a_message_without_a_decoder_is_a_dead_letter_that_a_later_decoder_gets(
        self, application, topic
    ):
        def decode(message):
            return Billed(event_id="1", aggregate_id="a", amount=Decimal(message.body.decode()))

        handled = []
        before = application(events=[Billed])
        after = application(events=[Billed], formats={topic: decode})
        for app in (before, after):
            subscribe = app.subscriber("ledger", event_type=Billed, topic=topic)
            subscribe(lambda event: handled.append(event.amount))
        after.create_topics()
        if self.over == "rabbitmq":  # only a consumer with a decoder binds every routing key
            binding = application(events=[Billed], formats={topic: decode})
            binding.subscriber("ledger", event_type=Billed, topic=topic)(handled.append)
            with binding:
                wait_for(lambda: binding.health().is_ready, _PATIENCE_SECONDS, "the binding")

        with before:
            self.send(topic, [b"12"])
            wait_for(before.dead_letters.search, _PATIENCE_SECONDS, "the dead letter")
        with after:
            (letter,) = after.dead_letters.search()
            assert after.dead_letters.redrive([letter.id]) == 1
            wait_for(lambda: handled, _PATIENCE_SECONDS, "the redriven message")

        assert "give the topic a decoder" in letter.error
        assert handled == [12]


def _queues(topic):
    name_servers = NameServers.parse(servers.rocketmq_name_server())
    return queues_of(Client(name_servers=name_servers, timeout_seconds=30), topic)


def _bodies(topic):
    return [
        orjson.loads(message.body)
        for queue in _queues(topic)
        for message in queue.read(queue.offsets())
    ]


class JavaTopicTests(ForeignTopicTests):
    header = "TAGS"
    senders = ({},)

    def send(self, topic, bodies):
        for body in bodies:
            _queues(topic)[0].append(body, {"KEYS": self.key, "TAGS": "bill"})

    def test_the_relay_sends_a_copy_for_each_java_subscriber(self, application, topic):
        java = JavaFormat({"Bill": Billed}, send_to={Billed: ["mail", "audit"]})
        for count, settings in enumerate(self.senders, 1):
            app = application(settings, events=[Billed], formats={topic: java}, roles="write,relay")
            app.create_topics()
            with app:
                with app.engine.begin() as connection:
                    for key in "aab":
                        event = Billed(aggregate_id=key, amount=Decimal(1))
                        app.outbox.recorder(connection).record("bill", key, event)
                wait_for(lambda n=count: len(_bodies(topic)) >= 6 * n, _PATIENCE_SECONDS, "copies")
            names = sorted(body["name"] for body in _bodies(topic))
            assert names == sorted(["audit", "mail"] * 3 * count)

    @pytest.mark.slow
    def test_a_redrive_has_a_class_name_that_java_drops(self, application, topic):
        java, calls = JavaFormat({"Bill": Billed}, receive_as={Billed: ["ledger", "audit"]}), []

        def ledger(event: Billed) -> None:
            calls.append(event.event_id)
            assert len(calls) == 3

        consumer = self.wire_by_hand(topic, broker(self.over).one_attempt, formats={topic: java})
        consumer.register_subscriber("audit", Billed, calls.append)  # no copy has its name
        consumer.register_subscriber("ledger", Billed, ledger)
        consumer.create_topics([topic], TopicOptions())
        app = application(events=[Billed], formats={topic: java})  # for its dead letters
        data = {"eventId": "e", "entityId": "a", "amount": 1}
        body = {"realEventName": "Bill", "eventData": data}
        with consumer:
            self.send(topic, [orjson.dumps(body | {"name": name}) for name in ("mail", "ledger")])
            for _ in range(2):
                wait_for(app.dead_letters.search, _PATIENCE_SECONDS, "the dead letter")
                app.dead_letters.redrive([letter.id for letter in app.dead_letters.search()])
            wait_for(lambda: calls == ["e"] * 3, _PATIENCE_SECONDS, "the second redrive")
        names = sorted(body["realEventName"] for body in _bodies(topic))
        assert names == ["Bill", "Bill", "redriven:Bill", "redriven:Bill"]

    @pytest.mark.slow
    @pytest.mark.timeout(600)
    def test_a_java_program_exchanges_events_with_the_service(self, application, topic, tmp_path):
        java = JavaFormat(
            {"PaidEvent": Paid, "ShippedEvent": Shipped},
            send_to={Shipped: ["close", "notify"]},
            timezone=java_peer.ZONE,
            names={"image_url": "imageURL"},
        )
        formats = {topic: java, f"{topic}-stock": JavaBroadcastFormat(StockChanged)}
        app = application(events=[Paid, Shipped, StockChanged], formats=formats)
        paid, stock = [], []
        app.subscriber("stock", event_type=StockChanged, topic=f"{topic}-stock")(stock.append)

        @app.subscriber("ship")
        def ship(event: Paid, session: Session) -> None:
            reply = Shipped(aggregate_id=event.aggregate_id, **VALUES)
            app.outbox.recorder(session).record("order", event.aggregate_id, reply)
            paid.append(event)

        def is_drained():
            return not any(lag.messages for lag in app.event_manager.consumer_lag(formats))

        app.create_topics()
        with app:
            replies = java_peer.exchange(topic, f"{topic}-stock", tmp_path)
            wait_for(lambda: stock and is_drained(), _PATIENCE_SECONDS, "every copy")
            assert app.dead_letters.search() == []

        orders = [f"order-{number}" for number in range(5)]
        assert replies == [
            f"reply {to} {order} []" for to in ("close", "notify") for order in orders
        ]
        assert sorted(event.aggregate_id for event in paid) == orders
        assert {name: getattr(paid[0], name) for name in VALUES} == VALUES
        assert paid[0].occurred_at == dt.datetime(2026, 3, 4, 5, 6, 7, 123456, tzinfo=dt.UTC)
        assert (paid[0].operation_code, paid[0].aggregate_version) == ("PAY", 2)
        assert [(event.aggregate_id, event.on_hand) for event in stock] == [("tea", 7)]
