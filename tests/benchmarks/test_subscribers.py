"""The durable subscriber benchmarks run on the current tables, and detect a wrong result."""

from contextlib import ExitStack

import pytest

from tests.benchmarks import durable_backlog
from tests.benchmarks.subscribers import Effects, Workload, variant
from tests.support.costs.databases import BenchError

pytestmark = [pytest.mark.slow, pytest.mark.service("postgresql")]


def test_generated_backlogs_are_handled_once_and_in_order():
    findings = durable_backlog.measure(small=100, large=500, postponed=100, rounds=1)

    assert findings.figures["durable_postponed_vs_clean"] > 0


@pytest.mark.service("kafka")
def test_a_round_fails_if_events_are_applied_out_of_order(monkeypatch):
    apply = Effects.apply

    def swapped(self, session, aggregate_id, step, subscriber):
        apply(self, session, aggregate_id, step + 1 if step % 2 else step - 1, subscriber)

    with ExitStack() as stack:
        run_round = variant(stack, Workload(aggregates=4, steps=2))
        assert run_round() > 0
        monkeypatch.setattr(Effects, "apply", swapped)
        with pytest.raises(BenchError, match=r"expected events \[5, 6\] .* got \[6, 5\]"):
            run_round()
