"""Receiving for durable subscribers."""

import pytest

from tests.adapters.rocketmq.shop import a_library
from tests.durable_brokers import Counted, DurableBrokerTests, Service


@pytest.mark.service("rocketmq")
class TestRocketMq(DurableBrokerTests):
    over = "rocketmq"

    def test_a_library_that_can_stall_a_queue_is_reported_at_the_start(self, tmp_path, caplog):
        service = Service(self.over, tmp_path)
        app = service.application(durable=True)
        app.subscriber("journal", event_type=Counted)(lambda _: None)
        with service.with_topics(app):
            is_affected = a_library().version[:2] == (2, 1)
            assert ("can stop consuming a queue" in caplog.text) == is_affected
