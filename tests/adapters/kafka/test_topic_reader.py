"""Reading a topic outside a consumer group."""

import datetime as dt
import itertools

import attrs
import pytest
from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from pragmatic_ddd_kafka.topic_reader import open_reader
from tests.support import servers
from tests.support.shops.kafka import a_config, unique
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("kafka")


def test_a_new_topic_is_read_once_its_partitions_have_leaders():
    topic = unique("new")
    admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
    config = a_config(send_timeout=dt.timedelta(seconds=60))

    with open_reader(config, unique("reader"), topic, None) as reader:
        assert reader.partitions() == []
        # The broker lists the partitions while it is still creating their logs.
        admin.create_topics([NewTopic(topic, 100, 1)])[topic].result()
        try:
            eventually(reader.partitions)
            assert reader.offsets() == {}
        finally:
            admin.delete_topics([topic])[topic].result()


class FailingOffsets:
    """Fails a client's first offset requests, because a real election can end before they start."""

    def __init__(self, client, error_codes):
        self._client = client
        self._error_codes = iter(error_codes)

    def __getattr__(self, name):
        return getattr(self._client, name)

    def get_watermark_offsets(self, partition, timeout):
        if (code := next(self._error_codes, None)) is not None:
            raise KafkaException(KafkaError(code))
        return self._client.get_watermark_offsets(partition, timeout=timeout)


@pytest.fixture
def reader(topic):
    """A reader of a topic that has one record."""
    producer = Producer({"bootstrap.servers": servers.kafka_bootstrap()})
    producer.produce(topic, b"{}", partition=0)
    assert producer.flush(60) == 0
    config = a_config(send_timeout=dt.timedelta(seconds=60))
    with open_reader(config, unique("reader"), topic, None) as opened:
        yield opened


def test_offsets_are_requested_again_after_a_leader_change(reader):
    codes = [KafkaError.NOT_LEADER_FOR_PARTITION, KafkaError.LEADER_NOT_AVAILABLE]
    client = FailingOffsets(reader.client, codes)

    assert attrs.evolve(reader, client=client).offsets() == {0: range(1)}


def test_the_wait_for_a_leader_ends_at_the_timeout(reader):
    client = FailingOffsets(reader.client, itertools.repeat(KafkaError.LEADER_NOT_AVAILABLE))

    with pytest.raises(KafkaException, match="LEADER_NOT_AVAILABLE"):
        attrs.evolve(reader, client=client, timeout=dt.timedelta(seconds=3)).offsets()


def test_another_error_is_not_retried(reader):
    client = FailingOffsets(reader.client, [KafkaError.TOPIC_AUTHORIZATION_FAILED])

    with pytest.raises(KafkaException, match="TOPIC_AUTHORIZATION_FAILED"):
        attrs.evolve(reader, client=client).offsets()
