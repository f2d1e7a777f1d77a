"""Payloads that are not JSON."""

import pytest

from tests.broker_suites.binary_payloads import BinaryPayloadTests
from tests.support.brokers.rocketmq import NATIVE_SENDER


@pytest.mark.service("rocketmq")
class TestBuiltInClient(BinaryPayloadTests):
    over = "rocketmq"


@pytest.mark.service("rocketmq")
class TestNativeSender(BinaryPayloadTests):
    over = "rocketmq"
    settings = NATIVE_SENDER
