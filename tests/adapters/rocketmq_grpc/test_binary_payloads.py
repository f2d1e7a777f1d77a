"""Payloads that are not JSON."""

import pytest

from tests.broker_suites.binary_payloads import BinaryPayloadTests


@pytest.mark.service("rocketmq-grpc")
class TestRocketMqGrpc(BinaryPayloadTests):
    over = "rocketmq_grpc"
