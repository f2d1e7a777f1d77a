"""Payloads that are not JSON."""

import pytest
from cloudevents.core.bindings.kafka import KafkaMessage, from_binary_event

from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_kafka.topic_reader import open_reader
from tests.broker_suites.binary_payloads import PATIENCE_SECONDS, BinaryPayloadTests, record
from tests.support import servers
from tests.support.raw_bytes import EVERY_BYTE, RawSerializer, Scanned
from tests.support.waiting import wait_for


def _records(topic):
    config = KafkaConfig(bootstrap_servers=servers.kafka_bootstrap())
    with open_reader(config, f"{topic}-reader", topic, None) as reader:
        return [
            found
            for partition, offsets in reader.offsets().items()
            for found in reader.records(partition, offsets)
        ]


@pytest.mark.service("kafka")
class TestKafka(BinaryPayloadTests):
    over = "kafka"

    def test_the_official_sdk_reads_a_binary_payload(self, application, topic):
        app = application("shop", events=[Scanned], serializer=RawSerializer(), roles="write,relay")
        event = Scanned(aggregate_id="a", data=EVERY_BYTE)
        app.create_topics()
        with app:
            record(app, [event])
            wait_for(lambda: _records(topic), PATIENCE_SECONDS, "the record")
        (sent,) = _records(topic)

        read = from_binary_event(KafkaMessage(dict(sent.headers), sent.key, sent.value))

        assert read.get_data() == EVERY_BYTE
        assert read.get_datacontenttype() == "application/octet-stream"
        assert (read.get_id(), read.get_time()) == (event.event_id, event.occurred_at)
