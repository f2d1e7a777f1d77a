"""Receiving for durable subscribers."""

import pytest

from pragmatic_ddd_rocketmq.client import NativeLibrary
from tests.durable_brokers import Counted, DurableBrokerTests, Service


@pytest.mark.service("rocketmq")
class TestRocketMq(DurableBrokerTests):
    over = "rocketmq"

    @pytest.mark.parametrize("is_fixed", [False, True])
    def test_a_library_that_can_lose_events_is_reported(
        self, is_fixed, tmp_path, caplog, monkeypatch
    ):
        def is_reported(**options):
            return "can lose or stall events" in str(app.run_checks(skip=["broker"], **options))

        monkeypatch.setattr(NativeLibrary, "has_consumer_fixes", is_fixed)
        service = Service(self.over, tmp_path)
        app = service.application(durable=True)
        app.subscriber("journal", event_type=Counted)(lambda _: None)
        with service.with_topics(app):
            assert ("can lose or stall events" in caplog.text) != is_fixed
            assert is_reported() != is_fixed
            assert not is_reported(roles=["write", "relay"])
