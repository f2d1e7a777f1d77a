"""What a command's function receives, and the functions that are rejected."""

import asyncio
import functools

import fastapi
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession

from pragmatic_ddd.errors import ConcurrencyError, ConfigurationError, UnitOfWorkError
from pragmatic_ddd_app import AggregateRoot, AsyncUnitOfWork, MessageContext
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork
from tests.adapters.app.execution.bank import (
    Account,
    Card,
    Deposited,
    async_only,
    deposit,
    deposit_async,
    on_every_database,
    sync_only,
)


class PlainAccount(AggregateRoot, name="execute.plain-account"):
    balance: int = 0

    deposit = Account.deposit


class Accounts:
    def __init__(self, work: SqlAlchemyUnitOfWork):
        self.work = work
        self.session = work.session

    def get(self, account_id):
        row = self.session.execute(Account.__table__.select().filter_by(id=account_id)).one()
        return PlainAccount(**row._asdict())

    def save(self, account):
        self.work.add(account)
        update = sa.update(Account.__table__).filter_by(id=account.id, version=account.version)
        values = {"balance": account.balance, "version": account.new_version}
        if not self.session.execute(update.values(values)).rowcount:
            raise ConcurrencyError("stale")
        account.version = account.new_version


class AsyncAccounts(Accounts):
    def __init__(self, work: AsyncUnitOfWork):
        self.work = work
        self.session = work.session.sync_session


class Audit:
    def __init__(self, context: MessageContext):
        self.context = context


@on_every_database
def test_a_hand_written_repository_is_injected_for_each_attempt(bank, caplog):
    bank.container.register(Accounts).register(AsyncAccounts)

    def change(next_staleness, accounts: Accounts):
        account = accounts.get(1)
        account.version += next_staleness()
        accounts.save(account.deposit())
        return account

    def twice(next_staleness, accounts: Accounts):
        change(next_staleness, accounts)
        return bank.app.execute(change, next_staleness)

    async def change_async(next_staleness, accounts: AsyncAccounts):
        return await accounts.work.session.run_sync(lambda _: change(next_staleness, accounts))

    async def twice_async(next_staleness, accounts: AsyncAccounts):
        await change_async(next_staleness, accounts)
        return await bank.app.execute(change_async, next_staleness)

    staleness = [0, 0, 1, 0]  # the joined command fails in the first attempt
    if bank.is_async:
        account = asyncio.run(bank.app.execute(twice_async, staleness.pop))
    else:
        account = bank.app.execute(twice, staleness.pop)

    assert (account.balance, account.version, staleness) == (2, 3, [])
    assert bank.stored() == ([2, 0], 2)
    assert not caplog.text


def test_an_aggregate_that_was_never_added_is_reported(bank, caplog):
    bank.execute(lambda *_: PlainAccount(id=7).deposit())

    assert "never added to the unit of work" in caplog.text


def test_a_returned_aggregate_fails_the_commit_unless_it_is_stored(bank, caplog):
    def create(account_id, work):
        return Account(id=account_id, balance=0)

    def stored_with(store):
        def command(account_id, work):
            account = bank.execute(create, account_id)
            store(work, account)
            return account

        return command

    def merge_and_flush(work, account):
        work.session.merge(account)
        work.session.flush()

    bank.execute(stored_with(lambda work, account: work.add(account)), 3)
    bank.execute(stored_with(lambda work, account: work.register(account)), 4)
    bank.execute(stored_with(lambda work, account: work.session.merge(account)), 5)
    bank.execute(stored_with(merge_and_flush), 6)
    bank.execute(lambda *_: [Account(id=1, version=1), PlainAccount(id=1)])
    assert not caplog.records

    def forget(_, work):
        deposit(1, work)
        return Account(id=7, balance=0).deposit()

    for command in (create, forget, stored_with(lambda work, _: deposit(1, work))):
        with pytest.raises(UnitOfWorkError, match=r"returned a new Account, .* work.add"):
            bank.execute(command, 8)
    assert bank.stored() == ([0] * 6, 0)
    assert not caplog.records


@sync_only
def test_a_new_aggregate_that_is_dropped_only_causes_a_warning(bank, caplog):
    bank.execute(lambda *_: Account(id=7, balance=0).deposit().balance)

    assert [record.pragmatic_ddd_code for record in caplog.records] == ["events-not-stored"]


def merge_with_generated_id(work, account):
    work.session.merge(account)
    work.session.flush()


def save_in_bulk(work, account):
    work.session.bulk_save_objects([account])


def try_in_savepoint(work, account):
    savepoint = work.session.begin_nested()
    work.session.add(account)
    savepoint.rollback()


def preview(work, account):
    account.clear_work_unit_state()


def add_in_flush(work, account):
    sa.event.listen(work.session, "before_flush", lambda *_: work.session.add(account))
    deposit(1, work)


def add_in_commit(work, account):
    sa.event.listen(work.session, "before_flush", lambda *_: work.session.add(account))
    work.register(work.get(Account, 1), logic=Account.deposit)


@sync_only
@pytest.mark.parametrize(
    "use",
    [merge_with_generated_id, save_in_bulk, try_in_savepoint, preview, add_in_flush, add_in_commit],
)
def test_a_returned_aggregate_may_be_stored_otherwise_or_discarded(bank, caplog, use):
    def create(balance, work):
        account = Card(id=1) if use is save_in_bulk else Account(balance=balance)
        use(work, account)
        return account

    bank.execute(create)

    assert not caplog.records


@sync_only
def test_a_forgotten_aggregate_is_not_mistaken_for_another_without_an_id(bank):
    def create_two(balance, work):
        work.add(Account(balance=balance))
        return Account(balance=balance)

    with pytest.raises(UnitOfWorkError, match="never added"):
        bank.execute(create_two)


@sync_only
def test_methods_partials_keywords_and_session_classes_are_supported(bank):
    class OwnSession(orm.Session):
        pass

    class Teller:
        def __call__(self, command, *, session: OwnSession, fee=1):
            return command, isinstance(session, OwnSession), fee

    assert bank.app.execute(Teller(), []) == ([], True, 1)
    assert bank.app.execute(functools.partial(Teller().__call__, fee=2), None) == (None, True, 2)
    with pytest.raises(TypeError, match="caller's session has another class"):
        bank.execute(lambda *_: bank.app.execute(Teller(), 1))


@sync_only
def test_a_service_that_cannot_be_provided_fails_before_the_function(bank, outbox_tester):
    def audited(command, audit: Audit):
        pytest.fail("it was called")

    with pytest.raises(ConfigurationError, match=r"command 'audited': parameter 'audit'.*register"):
        bank.app.execute(audited, 1)

    @bank.app.subscriber("audit")
    def handler(event: Deposited, audit: Audit): ...

    bank.container.register(Audit)
    outbox_tester(bank.app).deliver(Deposited(aggregate_id=1))
    with pytest.raises(ConfigurationError, match="a command has no message"):
        bank.app.execute(audited, 1)


@sync_only
def test_invalid_calls_are_rejected(bank):
    dependency = fastapi.Depends(dict)

    def with_context(command, context: MessageContext): ...
    def with_async_session(command, session: AsyncSession): ...
    def with_depends(command, session: orm.Session = dependency): ...
    def generator(command):
        yield

    problems = {
        1: "expected a function",
        deposit_async: "must be a plain def",
        with_context: "cannot be a MessageContext",
        with_async_session: "as Session or IUnitOfWork",
        with_depends: "only FastAPI resolves",
        generator: "must not be a generator",
        lambda: None: "got 1 value",
        lambda _command, _work: None: "'_work' has no annotation",
        lambda command: deposit_async(command, None): "returned a coroutine",
    }
    for function, problem in problems.items():
        with pytest.raises(TypeError, match=problem):
            bank.app.execute(function, 1)
    for command in (Account(), {"accounts": [Account()]}):
        with pytest.raises(TypeError, match="pass its id"):
            bank.app.execute(deposit, command)
    with pytest.raises(TypeError, match="attempts must be an int"):
        bank.app.execute(deposit, 1, attempts=1.5)
    with pytest.raises(ValueError, match="at least 1, got 0"):
        bank.app.execute(deposit, 1, attempts=0)


@async_only
def test_invalid_calls_are_rejected_on_an_async_engine(bank):
    async def with_session(command, session: orm.Session): ...
    async def without_await(command):
        return bank.app.execute(deposit_async, command)

    with pytest.raises(TypeError, match="must be an async def"):
        bank.app.execute(deposit, 1)
    with pytest.raises(TypeError, match="as AsyncSession or AsyncUnitOfWork"):
        bank.app.execute(with_session, 1)
    with pytest.raises(TypeError, match="await it"):
        asyncio.run(bank.app.execute(without_await, 1))
