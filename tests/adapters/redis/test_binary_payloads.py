"""Payloads that are not JSON."""

import pytest

from tests.broker_suites.binary_payloads import BinaryPayloadTests


@pytest.mark.service("redis")
class TestRedis(BinaryPayloadTests):
    over = "redis"

    def test_a_decoder_gets_the_bare_bytes_also_after_a_redrive(self, application, topic):
        """The variant that is not slow, so that CI runs it."""
        super().test_a_decoder_gets_the_bare_bytes_also_after_a_redrive(application, topic)
