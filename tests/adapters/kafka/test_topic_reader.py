"""Reading a topic outside a consumer group."""

import datetime as dt

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from pragmatic_ddd_kafka.topic_reader import open_reader
from tests import servers
from tests.adapters.kafka.shop import a_config, unique
from tests.waiting import eventually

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
