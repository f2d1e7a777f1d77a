"""What ``doctor`` and ``topics create`` say about the topics of another service."""

import pytest

from pragmatic_ddd_rocketmq_grpc import diagnosis
from tests.broker_suites.topic_ownership import RocketMqTopicOwnershipTests
from tests.services.admin import create_topic


@pytest.mark.service("rocketmq-grpc")
class TestRocketMqGrpc(RocketMqTopicOwnershipTests):
    over = "rocketmq_grpc"
    modules = (diagnosis,)

    def faulty_topics(self, prefix):
        create_topic(f"{prefix}-normal", 1)
        return {f"{prefix}-normal": True, **super().faulty_topics(prefix)}
