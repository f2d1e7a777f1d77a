"""Receiving for an application's subscribers."""

import pytest

from tests.broker_suites.durable_brokers import DurableBrokerTests


@pytest.mark.service("kafka")
class TestKafka(DurableBrokerTests):
    over = "kafka"
