"""Unit tests for the delivery checks."""

import pytest

from tests.benchmarks.jobs.call_log import CallLog
from tests.benchmarks.verification import check_delivered
from tests.support.costs.databases import BenchError

_SENT = [("a", 1), ("b", 1), ("a", 2)]


def test_aggregates_may_be_delivered_in_any_order():
    check_delivered([("b", 1), ("a", 1), ("a", 2)], _SENT)


@pytest.mark.parametrize(
    "delivered",
    [_SENT[::2], [*_SENT, ("a", 2)], _SENT[::-1], [*_SENT, ("c", 1)]],
    ids=["missing", "duplicate", "reordered", "never sent"],
)
def test_a_wrong_delivery_fails_the_benchmark(delivered):
    with pytest.raises(BenchError, match="expected events"):
        check_delivered(delivered, _SENT)


@pytest.mark.parametrize(
    ("calls", "problem"),
    [
        ([2, 0, 1], None),
        ([0, 2], "expected 3 jobs to run once, got 1 missing, 0 repeated"),
        ([0, 1, 1, 2], "expected 3 jobs to run once, got 0 missing, 1 repeated"),
    ],
    ids=["once", "missing", "repeated"],
)
def test_every_job_must_run_exactly_once(tmp_path, calls, problem):
    benchmark_log = CallLog.create(tmp_path / "calls", 3)
    worker_log = CallLog(tmp_path / "calls")

    for number in calls:
        worker_log.record_finish(number)

    assert benchmark_log.problem() == problem
