"""What ``doctor`` and ``topics create`` say about the topics of another service."""

import pytest

from pragmatic_ddd_kafka import diagnosis
from tests.broker_suites.topic_ownership import TopicOwnershipTests
from tests.support import servers
from tests.support.shops.kafka import Topics


@pytest.mark.service("kafka")
class TestKafka(TopicOwnershipTests):
    over = "kafka"
    modules = (diagnosis,)

    def faulty_topics(self, prefix):
        topics = Topics(servers.kafka_bootstrap())
        topics.create(f"{prefix}-compacted", cleanup_policy="compact", max_message_bytes="1000")
        return {f"{prefix}-compacted": True, f"{prefix}-missing": False}
