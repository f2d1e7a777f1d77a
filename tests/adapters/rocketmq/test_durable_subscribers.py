"""Receiving for durable subscribers."""

import pytest

from tests.broker_suites.durable_brokers import Counted, DurableBrokerTests, Service


@pytest.mark.service("rocketmq")
class TestRocketMq(DurableBrokerTests):
    over = "rocketmq"

    @pytest.mark.parametrize("is_native", [False, True])
    def test_only_the_native_consumer_is_reported_with_its_defects(
        self, is_native, tmp_path, caplog, monkeypatch
    ):
        if is_native:
            monkeypatch.setenv("ROCKETMQ_CONSUMER", "native")
        service = Service(self.over, tmp_path)
        app = service.application(durable=True)
        app.subscriber("journal", event_type=Counted)(lambda _: None)

        with service.with_topics(app):
            findings = str(app.run_checks(skip=["broker"]))
            publisher_findings = str(app.run_checks(skip=["broker"], roles=["write", "relay"]))

        for defect in ("a crash loses it", "while its handler still runs", "LZ4 or Zstandard"):
            assert (defect in caplog.text) == is_native
            assert (defect in findings) == is_native
            assert defect not in publisher_findings
