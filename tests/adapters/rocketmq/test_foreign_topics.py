"""Messages that are not CloudEvents."""

import pytest

from tests.broker_suites.foreign_topics import JavaTopicTests
from tests.support.brokers.rocketmq import NATIVE_SENDER


@pytest.mark.service("rocketmq")
class TestRocketMq(JavaTopicTests):
    over = "rocketmq"
    senders = ({}, NATIVE_SENDER)
