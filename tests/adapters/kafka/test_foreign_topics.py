"""Messages that are not CloudEvents."""

from decimal import Decimal

import orjson
import pytest
from confluent_kafka import Producer

from pragmatic_ddd.errors import EventPublishError, EventSerializationError
from pragmatic_ddd_app import JavaFormat
from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_kafka.topic_reader import open_reader
from tests.broker_suites.foreign_topics import Billed, ForeignTopicTests
from tests.support import servers
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 100


def _java_copy(event_id, subscriber, **fields):
    data = orjson.dumps({"eventId": event_id, "entityId": "a", **fields}).decode()
    return orjson.dumps({"name": subscriber, "realEventName": "Bill", "eventData": data})


def _java_class_names(topic):
    config = KafkaConfig(bootstrap_servers=servers.kafka_bootstrap())
    with open_reader(config, f"{topic}-reader", topic, None) as reader:
        return sorted(
            orjson.loads(record.value)["realEventName"]
            for partition, offsets in reader.offsets().items()
            for record in reader.records(partition, offsets)
        )


@pytest.mark.service("kafka")
class TestKafka(ForeignTopicTests):
    over = "kafka"

    def send(self, topic, bodies):
        producer = Producer(
            {"bootstrap.servers": servers.kafka_bootstrap(), "enable.idempotence": True}
        )
        for body in bodies:
            producer.produce(topic, body, self.key, headers={self.header: "bill"})
        assert producer.flush(60) == 0

    def test_a_java_event_is_handled_once_and_its_redrive_is_hidden_from_java(
        self, application, topic
    ):
        def create(**options):
            java = JavaFormat({"Bill": Billed}, **options)
            app = application(events=[Billed], formats={topic: java})
            app.subscriber("ledger", event_type=Billed)(lambda event: ids.append(event.event_id))
            return app

        ids = []
        app = create()
        app.create_topics()
        copies = [_java_copy("first", name, amount=1) for name in ("mail", "audit")]
        with app:
            self.send(topic, [*copies, _java_copy("unreadable", "mail", sum=2)])
            wait_for(lambda: ids, _PATIENCE_SECONDS, "the first event")
            wait_for(app.dead_letters.search, _PATIENCE_SECONDS, "the dead letter")
        corrected = create(names={"amount": "sum"})
        with corrected:
            corrected.dead_letters.redrive(
                [letter.id for letter in corrected.dead_letters.search()]
            )
            wait_for(lambda: "unreadable" in ids, _PATIENCE_SECONDS, "the redriven event")

        assert ids == ["first", "unreadable"]
        assert _java_class_names(topic) == ["Bill", "Bill", "Bill", "redriven:Bill"]

    def test_an_event_is_not_sent_to_a_java_topic(self, application, topic):
        app = application(events=[Billed], formats={topic: JavaFormat({"Bill": Billed})})
        app.create_topics()
        event = Billed(aggregate_id="a", amount=Decimal(1))

        with app:
            with pytest.raises(EventSerializationError), app.engine.begin() as connection:
                app.outbox.recorder(connection).record("bill", "a", event)
            with pytest.raises(EventPublishError, match="only on RocketMQ"):
                app.event_manager.publish(event)

    def test_a_redrive_keeps_the_body_for_a_decoder_of_an_earlier_release(self, application, topic):
        def decode(message):
            raise ValueError("not readable yet")

        app = application(events=[Billed], formats={topic: decode})
        app.subscriber("ledger", event_type=Billed)(print)
        app.create_topics()
        with app:
            self.send(topic, [_java_copy("first", "mail", amount=1)])
            wait_for(app.dead_letters.search, _PATIENCE_SECONDS, "the dead letter")

        app.dead_letters.redrive([letter.id for letter in app.dead_letters.search()])

        assert _java_class_names(topic) == ["Bill", "Bill"]
