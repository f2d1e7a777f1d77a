"""A method or a partial brings an aggregate that was loaded outside the command."""

import asyncio
import gc
from functools import partial
from types import MethodType

import pytest

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app.execution import bound
from tests.adapters.app.execution.bank import Account, deposit, sync_only


@pytest.fixture(autouse=True)
def forget_earlier_warnings():
    bound._misuse.logged_at.clear()


def credit(account, _work):
    account.balance += 1


def execute_bound(bank, bind, function):
    result = bank.app.execute(bind(bank.adapted(function), bank.execute(deposit)))
    if bank.is_async:
        asyncio.run(result)


@pytest.mark.parametrize(
    "bind", [MethodType, partial, lambda function, account: partial(function, value=account)]
)
def test_a_lost_change_is_reported(bank, bind, caplog):
    execute_bound(bank, bind, credit)

    assert [record.pragmatic_ddd_code for record in caplog.records] == ["change-not-stored"]


@sync_only
def test_reading_adding_and_merging_log_nothing(bank, caplog):
    def add(account, work):
        credit(account, work)
        work.add(account)

    def merge(account, work):
        credit(account, work)
        work.session.merge(account)
        work.session.flush()
        gc.collect()  # the identity map is weak

    for function in (lambda account, _work: account.balance, add, merge):
        execute_bound(bank, partial, function)

    assert bank.stored() == ([5, 0], 3)
    assert not caplog.records


@sync_only
@pytest.mark.parametrize(
    ("function", "expected_codes"),
    [
        (lambda account, _work: setattr(account, "balance", account.balance), []),
        (lambda account, _work: account.deposit(0), ["change-not-stored"]),
    ],
    ids=["without an event", "with an event"],
)
def test_assigning_an_equal_value_can_lose_only_an_event(bank, function, expected_codes, caplog):
    execute_bound(bank, partial, function)

    codes = [
        record.pragmatic_ddd_code
        for record in caplog.records
        if record.name == "pragmatic_ddd.app.execution.bound"
    ]
    assert codes == expected_codes


@sync_only
def test_an_aggregate_of_the_calling_command_logs_nothing(bank, caplog):
    def outer(work: IUnitOfWork):
        bank.app.execute(work.get(Account, 1).deposit, 2)

    bank.app.execute(outer)

    assert bank.stored() == ([2, 0], 1)
    assert not caplog.records
