"""LZ4 and Zstandard bodies."""

import pytest

from tests.adapters.rocketmq.compressed_messages import CompressedMessageTests


@pytest.mark.service("rocketmq-broker")
class TestRocketMq(CompressedMessageTests):
    over = "rocketmq"
