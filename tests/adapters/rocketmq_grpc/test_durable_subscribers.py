"""Receiving for an application's subscribers."""

import pytest

from tests.broker_suites.durable_brokers import DurableBrokerTests


@pytest.mark.service("rocketmq-grpc")
class TestRocketMqGrpc(DurableBrokerTests):
    over = "rocketmq_grpc"
