"""LZ4 and Zstandard bodies, which the proxy reports as gzip."""

from typing import ClassVar

import pytest

from tests.adapters.rocketmq.compressed_messages import CompressedMessageTests


@pytest.mark.service("rocketmq-grpc")
class TestRocketMqGrpc(CompressedMessageTests):
    over = "rocketmq_grpc"
    settings: ClassVar = {"rocketmq-grpc.long-poll": "500ms"}  # shutdown waits for open polls
