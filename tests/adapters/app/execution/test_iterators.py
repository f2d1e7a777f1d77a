"""A retry after a conflict gets the same values, so it misses what was read from an iterator."""

import io
import itertools
from functools import partial

import pytest
from starlette.datastructures import UploadFile
from werkzeug.datastructures import FileStorage

from pragmatic_ddd import IUnitOfWork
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


@sync_only
@pytest.mark.parametrize("upload_class", [UploadFile, FileStorage])
def test_a_retry_with_a_web_frameworks_upload_warns(bank, upload_class, caplog):
    execute_with_conflicts(bank, upload_class(io.BytesIO(b"1")), conflicts=1)

    assert [record.pragmatic_ddd_code for record in caplog.records] == ["iterator-in-retry"]


def deposit_after_a_conflict(source, work: IUnitOfWork):
    if source.read():
        raise ConcurrencyError("of another transaction")
    deposit(1, work)


def closure_with(source):
    def deposit_from_source(work: IUnitOfWork):
        deposit_after_a_conflict(source, work)

    return deposit_from_source


def partial_with_a_list(source):
    def deposit_from_first(sources, work: IUnitOfWork):
        deposit_after_a_conflict(sources[0], work)

    return partial(deposit_from_first, [source])


@sync_only
@pytest.mark.parametrize(
    "bind",
    [
        closure_with,
        lambda source: partial(deposit_after_a_conflict, source),
        lambda source: partial(closure_with(source)),
        partial_with_a_list,
    ],
    ids=["closure", "partial", "partial of a closure", "list"],
)
def test_a_retry_warns_of_a_file_that_the_function_holds(bank, bind, caplog):
    bank.app.execute(bind(io.StringIO("1")))

    assert [record.pragmatic_ddd_code for record in caplog.records] == ["iterator-in-retry"]


@sync_only
def test_the_search_for_an_iterator_does_not_fail_a_retry(bank, caplog):
    class Settings(dict):
        __getattr__ = dict.__getitem__  # raises KeyError instead of AttributeError

    def deposit_in_second_attempt(_settings, work: IUnitOfWork):
        if next(attempts) == 0:
            raise ConcurrencyError("of another transaction")
        deposit(1, work)
        return lambda: balances  # assigned only after the command

    attempts = itertools.count()
    bank.app.execute(deposit_in_second_attempt, Settings())

    balances, _ = bank.stored()
    assert balances == [1, 0]
    assert not caplog.records
