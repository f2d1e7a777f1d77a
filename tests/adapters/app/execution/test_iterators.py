"""A retry after a conflict gets the same values, so it misses what was read from an iterator."""

import io
import itertools

import pytest

from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_app.execution import runner
from tests.adapters.app.execution.bank import deposit, sync_only


@pytest.fixture(autouse=True)
def forget_earlier_warnings():
    runner._misuse.logged_at.clear()


def execute_with_conflicts(bank, value, conflicts):
    attempts = itertools.count()

    def deposit_after_conflicts(_command, work):
        if next(attempts) < conflicts:
            raise ConcurrencyError("of another transaction")
        deposit(1, work)

    bank.execute(deposit_after_conflicts, {"source": value})


@pytest.mark.parametrize(
    "make_source",
    [lambda: iter([1]), lambda: (line for line in "1"), lambda: io.StringIO("1")],
    ids=["iterator", "generator", "file"],
)
def test_a_retry_with_an_iterator_still_runs_and_warns_once(bank, make_source, caplog):
    execute_with_conflicts(bank, make_source(), conflicts=2)

    assert bank.stored() == ([1, 0], 1)
    assert [record.pragmatic_ddd_code for record in caplog.records] == ["iterator-in-retry"]


@sync_only
def test_an_iterator_without_a_retry_logs_nothing(bank, caplog):
    execute_with_conflicts(bank, iter([1]), conflicts=0)

    assert not caplog.records


@sync_only
def test_a_retry_with_values_that_it_cannot_use_up_logs_nothing(bank, tmp_path, caplog):
    with (tmp_path / "report.txt").open("w") as report:
        execute_with_conflicts(bank, [[1], range(2), itertools.count(), report], conflicts=1)

    assert bank.stored() == ([1, 0], 1)
    assert not caplog.records
