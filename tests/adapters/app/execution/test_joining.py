"""A command within a handler, another command, or a test's transaction."""

import asyncio
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.domain import MessageCode
from pragmatic_ddd.errors import BrokenRuleAggregateError, UnitOfWorkError
from pragmatic_ddd_app import AsyncUnitOfWork, DomainError, RetryLater
from tests.adapters.app.execution.bank import (
    Account,
    Bank,
    Deposited,
    async_only,
    deposit,
    deposit_async,
    on_every_database,
    sync_only,
)
from tests.support.calls import count_calls
from tests.support.waiting import eventually


class Rates:
    bonus = 1


class GenerousRates(Rates):
    bonus = 50


def of_first_account(event):
    return event.aggregate_id == "1"


@on_every_database
def test_a_refusal_undoes_only_that_command(bank, caplog):
    def raising(account_id, work):
        bank.execute(deposit, account_id)
        deposit(account_id, work)
        raise DomainError("refused")

    def recording(account_id, work):
        deposit(account_id, work).add_broken_rule(MessageCode("bank.frozen", "frozen"))

    def overdrawing(account_id, work):
        work.get(Account, account_id).deposit(-5)

    def outer(account_id, work):
        account = deposit(account_id, work)
        with pytest.raises(DomainError, match="refused"):
            bank.execute(raising)
        with pytest.raises(BrokenRuleAggregateError):
            bank.execute(recording)
        with pytest.raises(BrokenRuleAggregateError, match="overdrawn"):
            bank.execute(overdrawing)
        assert vars(account)["balance"] == 1  # async code could not load it
        assert vars(bank.execute(deposit, 2))["entries"] == []

    for refused in (raising, recording, overdrawing):
        with pytest.raises(DomainError):
            bank.execute(refused)
    bank.execute(outer)

    assert bank.stored() == ([1, 1], 2)
    assert not caplog.text


@sync_only
def test_operations_stay_within_their_command(bank, outbox_tester):
    def inner(account_id, work):
        deposit(account_id, work).record_operation("inner")

    def outer(account_id, work):
        work.get(Account, account_id).record_operation("outer")
        bank.execute(inner, 2)
        bank.execute(inner)
        deposit(account_id, work)

    tester = outbox_tester(bank.app)
    bank.execute(outer)

    events = filter(of_first_account, tester.committed())
    assert [event.operation_code for event in events] == [None, "outer"]


@sync_only
def test_a_command_does_not_visit_the_aggregates_of_earlier_ones(bank):
    def outer(_, work):
        bank.execute(deposit)  # compiles the statements
        alone = count_calls(bank.execute, deposit)
        for account_id in range(3, 103):
            work.add(Account(id=account_id, balance=0).deposit())
        bank.execute(deposit)
        return count_calls(bank.execute, deposit) - alone

    assert bank.execute(outer) < 4 * 100  # SQLAlchemy takes one call to list each


@on_every_database
def test_a_retried_handler_applies_its_command_once(bank, url, mode):
    app = Bank(url, mode).app
    balances = []

    def fail_once(account):
        balances.append(account.balance)
        if len(balances) == 1:
            raise RetryLater(dt.timedelta(milliseconds=1))

    def match(event: Deposited, session: orm.Session):
        fail_once(app.execute(deposit, 2))

    async def match_async(event: Deposited, session: AsyncSession):
        fail_once(await app.execute(deposit_async, 2))

    async def main():
        async with app:
            await app.execute(deposit_async, 1)
            await asyncio.to_thread(eventually, lambda: len(balances) == 2)

    app.subscriber("match", condition=of_first_account)(match_async if bank.is_async else match)
    if bank.is_async:
        asyncio.run(main())
    else:
        with app:
            app.execute(deposit, 1)
            eventually(lambda: len(balances) == 2)

    assert balances == [1, 1]
    assert bank.stored() == ([1, 1], 2)


@sync_only
@pytest.mark.parametrize("options", [{}, {"allow_commit": True}])
def test_a_command_joins_a_handler_that_takes_a_unit_of_work(bank, url, outbox_tester, options):
    app = Bank(url, "sync").app
    failures = [LookupError()]

    @app.subscriber("match", condition=of_first_account, **options)
    def match(event: Deposited, work: IUnitOfWork):
        app.execute(deposit, 2)
        if failures:
            raise failures.pop()

    tester = outbox_tester(app)
    app.execute(deposit, 1)
    with pytest.raises(LookupError):
        tester.deliver()
    tester.advance(dt.timedelta(seconds=1))

    assert bank.stored() == ([1, 1], 2)


@sync_only
def test_a_handler_without_a_session_cannot_execute(bank, outbox_tester):
    @bank.app.subscriber("match")
    def match(event: Deposited):
        bank.execute(deposit)

    with pytest.raises(UnitOfWorkError, match="give the handler a session parameter"):
        outbox_tester(bank.app).deliver(Deposited(aggregate_id=1))


@sync_only
def test_a_command_of_another_application_warns(bank, url, outbox_tester, caplog):
    @bank.app.subscriber("match", condition=of_first_account)
    def match(event: Deposited):
        Bank(url, "sync").app.execute(deposit, 2)

    outbox_tester(bank.app).deliver(Deposited(aggregate_id=1))

    assert "committed command 'deposit' in a separate transaction" in caplog.text


@async_only
def test_another_task_cannot_join_but_can_execute_afterwards(bank):
    async def later(has_committed):
        await has_committed.wait()
        await bank.app.execute(deposit_async, 2)

    async def outer(has_committed):
        with pytest.raises(UnitOfWorkError, match="from another task"):
            await asyncio.gather(bank.app.execute(deposit_async, 1))
        return asyncio.create_task(later(has_committed))

    async def main():
        has_committed = asyncio.Event()
        task = await bank.app.execute(outer, has_committed)
        has_committed.set()
        await task

    asyncio.run(main())

    assert bank.stored() == ([0, 1], 1)


@on_every_database
@sync_only
def test_the_tester_overrides_services_and_joins_a_connection(bank, outbox_tester, caplog):
    app = bank.app
    bank.container.register(Rates)

    def reward(account_id, work: IUnitOfWork, rates: Rates):
        return work.get(Account, account_id).deposit(rates.bonus)

    @app.subscriber("match", condition=of_first_account)
    def match(event: Deposited, session: orm.Session):
        app.execute(reward, 2)

    with app.engine.connect() as connection:
        connection.begin()
        with outbox_tester(app, connection=connection) as tester:
            tester.override(Rates, GenerousRates())
            app.execute(reward, 1)
            assert len(tester.deliver()) == 2
            assert connection.scalars(sa.select(Account.balance)).all() == [50, 50]

    assert app.execute(reward, 1).balance == 1
    assert not caplog.text


@on_every_database
@async_only
def test_the_tester_does_the_same_on_an_async_engine(bank, outbox_tester, caplog):
    app = bank.app

    async def reward(account_id, work: AsyncUnitOfWork, rates: Rates):
        return (await work.get(Account, account_id)).deposit(rates.bonus)

    @app.subscriber("match", condition=of_first_account)
    async def match(event: Deposited, session: AsyncSession):
        await app.execute(reward, 2)

    async def main():
        async with app.engine.connect() as connection:
            await connection.begin()
            with outbox_tester(app, connection=connection) as tester:
                tester.override(Rates, GenerousRates())
                await app.execute(reward, 1)
                await tester.deliver_async()
                return (await connection.scalars(sa.select(Account.balance))).all()

    assert asyncio.run(main()) == [50, 50]
    assert bank.stored() == ([0, 0], 0)
    assert not caplog.text
