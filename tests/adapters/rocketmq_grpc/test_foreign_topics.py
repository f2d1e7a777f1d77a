"""Messages that are not CloudEvents."""

import pytest

from tests.foreign_topics import JavaTopicTests


@pytest.mark.service("rocketmq-grpc")
class TestRocketMqGrpc(JavaTopicTests):
    over = "rocketmq_grpc"
