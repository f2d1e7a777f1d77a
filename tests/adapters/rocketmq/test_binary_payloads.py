"""Payloads that are not JSON."""

import pytest

from tests.broker_suites.binary_payloads import BinaryPayloadTests


@pytest.mark.service("rocketmq")
class TestBuiltInClient(BinaryPayloadTests):
    over = "rocketmq"
    clients = {"rocketmq.sender": "builtin", "rocketmq.consumer": "builtin"}  # noqa: RUF012


@pytest.mark.service("rocketmq")
class TestNativeClient(BinaryPayloadTests):
    over = "rocketmq"
    clients = {"rocketmq.sender": "native", "rocketmq.consumer": "native"}  # noqa: RUF012

    # librocketmq 2.1.0 keeps its queues until its process ends, so the second consumer gets none.
    test_a_service_that_reads_only_json_keeps_a_dead_letter_for_later = None
    test_a_dead_letter_reaches_a_decoder_that_was_added_later = None
