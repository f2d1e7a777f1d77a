"""What ``doctor`` and ``topics create`` say about the topics of another service."""

import pytest

from pragmatic_ddd_rocketmq_remoting import diagnosis
from tests.broker_suites.topic_ownership import RocketMqTopicOwnershipTests


@pytest.mark.service("rocketmq")
class TestRocketMq(RocketMqTopicOwnershipTests):
    over = "rocketmq"
    modules = (diagnosis,)
