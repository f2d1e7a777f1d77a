"""Messages that are not CloudEvents."""

import pytest
from confluent_kafka import Producer

from tests import servers
from tests.foreign_topics import ForeignTopicTests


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
