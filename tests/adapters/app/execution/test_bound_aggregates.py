"""A command, a unit of work or a handler changes an aggregate that was loaded outside it."""

import asyncio
import contextlib
import gc
from functools import partial
from types import MethodType

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ConcurrencyError, UnitOfWorkError
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.execution.bank import Account, Bank, Deposited, deposit, sync_only

OUTSIDE = r"outside (its|the) transaction, .* work.get"


@pytest.fixture
def outside(bank):
    """A detached account, in an object that the library does not search."""

    class Cache:
        account = bank.execute(deposit)

    yield Cache
    Cache.account.clear_work_unit_state()


def credit(account, work):
    account.balance += 1
    deposit(2, work)


def closure(function, account):
    def call(work: IUnitOfWork):
        function(account, work)

    return call


def execute_bound(bank, bind, function):
    account = bank.execute(deposit)
    try:
        result = bank.app.execute(bind(bank.adapted(function), account))
        if bank.is_async:
            asyncio.run(result)
    finally:
        account.clear_work_unit_state()


@pytest.mark.parametrize(
    "bind", [MethodType, partial, lambda function, account: partial(function, value=account)]
)
def test_a_command_that_would_lose_the_change_fails(bank, bind):
    with pytest.raises(UnitOfWorkError, match=OUTSIDE):
        execute_bound(bank, bind, credit)

    assert bank.stored() == ([1, 0], 1)


@sync_only
@pytest.mark.parametrize("is_closed", [False, True])
def test_it_fails_if_its_closure_has_the_aggregate_of_another_session(bank, is_closed):
    with bank.app.session() as session:
        account = session.get_one(Account, 1)
        if is_closed:
            session.close()

        with pytest.raises(UnitOfWorkError, match=OUTSIDE):
            bank.app.execute(closure(credit, account))

    assert bank.stored() == ([0, 0], 0)


@sync_only
def test_a_retry_fails_too(bank):
    def credit_after_a_conflict(account, work):
        credit(account, work)
        if account.balance == 2:
            raise ConcurrencyError("of another transaction")

    with pytest.raises(UnitOfWorkError, match=OUTSIDE):
        execute_bound(bank, partial, credit_after_a_conflict)


@sync_only
def test_reading_adding_merging_and_previewing_are_allowed(bank, caplog):
    def add(account, work):
        account.balance += 1
        work.add(account)

    def merge(account, work):
        account.balance += 1
        work.session.merge(account)
        work.session.flush()
        gc.collect()  # the identity map is weak

    def preview(account, _work):
        account.deposit().clear_work_unit_state()

    def change_both(account, work):
        account.balance = deposit(1, work).balance

    for function in (lambda account, _work: account.balance, add, merge, preview, change_both):
        execute_bound(bank, partial, function)

    assert bank.stored() == ([8, 0], 6)
    assert not caplog.records


@sync_only
def test_assigning_an_equal_value_can_lose_only_an_event(bank):
    execute_bound(bank, partial, lambda account, _: setattr(account, "balance", account.balance))

    with pytest.raises(UnitOfWorkError, match=OUTSIDE):
        execute_bound(bank, partial, lambda account, _work: account.deposit(0))


@sync_only
def test_a_joined_command_may_change_an_aggregate_of_its_caller(bank, caplog):
    def outer(work: IUnitOfWork):
        bank.app.execute(work.get(Account, 1).deposit, 2)

    bank.app.execute(outer)

    assert bank.stored() == ([2, 0], 1)
    assert not caplog.records


@pytest.mark.parametrize("is_joined", [False, True])
def test_an_event_reveals_an_aggregate_from_anywhere(bank, outside, is_joined, caplog):
    def change(_, work):
        outside.account.deposit()
        deposit(2, work)

    with pytest.raises(UnitOfWorkError, match=OUTSIDE):
        bank.execute((lambda *_: bank.execute(change)) if is_joined else change)

    assert bank.stored() == ([1, 0], 1)
    assert not caplog.records


@sync_only
def test_a_unit_of_work_fails_too(bank, outside):
    with bank.app.unit_of_work() as work:
        outside.account.deposit()
        deposit(2, work)
        with pytest.raises(UnitOfWorkError, match=OUTSIDE):
            work.commit()

    assert bank.stored() == ([1, 0], 1)


@sync_only
@pytest.mark.parametrize("work_class", [IUnitOfWork, orm.Session])
def test_a_handler_fails_before_its_commit(bank, url, outside, work_class):
    app = Bank(url, "sync").app

    @app.subscriber("bonus")
    def add_bonus(event: Deposited, work: work_class):
        getattr(work, "session", work).get_one(Account, 2).balance += 1
        outside.account.deposit()

    with OutboxTester(app) as tester, pytest.raises(UnitOfWorkError, match=OUTSIDE):
        tester.deliver(Deposited(aggregate_id=2))

    assert bank.stored()[0] == [1, 0]


@sync_only
@pytest.mark.parametrize("adder", ["caller", "before_flush", "logic"])
def test_the_aggregate_may_be_added_until_the_commit(bank, outside, adder, caplog):
    def outer(_, work):
        def add(*_):
            work.session.add(outside.account)

        bank.execute(lambda *_: outside.account.deposit().balance)
        other = deposit(2, work)
        if adder == "caller":
            add()
        elif adder == "logic":
            work.register(other, logic=add)
        else:
            sa.event.listen(work.session, adder, add)

    bank.execute(outer)

    assert bank.stored() == ([2, 1], 3)
    assert not caplog.records


@sync_only
def test_a_joined_command_that_was_rolled_back_does_not_fail_its_caller(bank, outside):
    def fail(*_):
        bank.execute(lambda *_: [outside.account.deposit().balance, Account(id=7, balance=0)])
        raise LookupError

    def outer(_, work):
        with contextlib.suppress(LookupError):
            bank.execute(fail)
        deposit(2, work)

    bank.execute(outer)

    assert bank.stored() == ([1, 1], 2)
