"""Unit tests for the delivery checks and the chart."""

from xml.etree import ElementTree as ET

import pytest

from tests.benchmarks.chart import chart
from tests.benchmarks.databases import BenchError
from tests.benchmarks.jobs.call_log import CallLog
from tests.benchmarks.verification import check_delivered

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


def test_all_bars_of_the_chart_have_one_scale():
    rates = {
        f"events_per_second.peers.{workload}.{library}": rate * share
        for workload, share in (("unique", 1), ("hot_100", 0.5))
        for library, rate in (("pragmatic_ddd", 4), ("txoutbox", 6), ("faststream_outbox", 2))
    }

    svg = ET.fromstring(chart({"rows": 10, "versions": {}, "rates": rates}))

    widths = [int(bar.attrib["width"]) for bar in svg.iterfind("{*}rect")]
    assert widths == [280, 420, 140, 140, 210, 70]
