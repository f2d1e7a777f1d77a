"""A metrics class from before the optional methods may use their names for something else."""

from pragmatic_ddd.application.metrics import NoMetrics, report_confirmed, report_round
from pragmatic_ddd.ports import PublishPath


def test_a_name_clash_does_not_stop_the_relay(caplog):
    class Older(NoMetrics):
        sends_confirmed = 7

        def relay_round_finished(self, seconds): ...

    report_confirmed(Older(), ["a message"], PublishPath.RELAY)
    report_round(Older())

    assert caplog.messages == ["failed to record metrics with relay_round_finished"]
