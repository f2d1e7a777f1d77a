"""The recovery part detects a throttled subscriber and a missing driver."""

import sys

import pytest

from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.trace import Note
from tests.acceptance.faults.recovery.concurrency import sustained_concurrency
from tests.acceptance.faults.recovery.part import recovery_cases


def waves(*sizes: int) -> list[Note]:
    """Return the notes of waves of calls, which follow each other and take two seconds each."""
    return [
        Note(what, Call("webhooks", order, step), pid=1, at=2 * step + offset)
        for step, size in enumerate(sizes)
        for what, offset in (("start", 0), ("end", 2))
        for order in range(size)
    ]


@pytest.mark.parametrize(
    ("sizes", "since", "expected"),
    [
        pytest.param((10, 40, 40), 0, 40, id="recovered"),
        pytest.param((40, 10, 10), 0, 10, id="throttled after one peak"),
        pytest.param((40, 40, 10, 10), 3, 10, id="throttled since the fault"),
        pytest.param((40, 40), 3, 0, id="stopped"),
    ],
)
def test_only_a_repeated_peak_after_the_fault_counts(sizes, since, expected):
    assert sustained_concurrency(waves(*sizes), since=since, seconds=2) == expected


def test_a_missing_driver_ends_the_part(monkeypatch):
    monkeypatch.setitem(sys.modules, "MySQLdb", None)

    with pytest.raises(SystemExit, match="cannot import the driver mysqlclient"):
        recovery_cases(["mysqlclient"])
