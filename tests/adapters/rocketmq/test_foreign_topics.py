"""Messages that are not CloudEvents."""

import pytest

from tests.broker_suites.foreign_topics import JavaTopicTests


@pytest.mark.service("rocketmq")
class TestRocketMq(JavaTopicTests):
    over = "rocketmq"
    senders = ({"rocketmq.sender": "builtin"}, {"rocketmq.sender": "native"})
