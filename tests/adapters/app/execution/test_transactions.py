"""A command in a transaction of its own: the result, the retries, and what is never retried."""

import asyncio
import contextlib
import dataclasses
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import (
    CommitOutcomeUnknownError,
    ConcurrencyError,
    OutboxStoreError,
    UnitOfWorkError,
)
from pragmatic_ddd_app import AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from tests.adapters.app.execution.bank import (
    Account,
    Bank,
    Entry,
    async_only,
    deposit,
    deposit_async,
    on_every_database,
    on_servers,
    sync_only,
)
from tests.support.tcp_gate import TcpGate


@dataclasses.dataclass
class Statement:
    accounts: dict


@on_every_database
def test_a_conflict_is_retried_and_the_result_stays_readable(bank, url, caplog):
    calls = []

    def contested(account_id, work):
        calls.append(work.get(Account, account_id))
        rival = sa.text("UPDATE accounts SET version = version + 1")
        if len(calls) < 5 and url.get_backend_name() == "sqlite":  # the command holds the lock
            work.session.execute(rival)
        elif len(calls) < 5:
            with bank.observer.begin() as connection:
                connection.execute(rival)
        work.session.add(Entry(account_id=account_id))
        return Statement({"changed": [calls[-1].deposit()]})

    with pytest.raises(ConcurrencyError, match="attempt 2, its last"):
        bank.execute(contested, attempts=2)
    assert len(calls) == 2
    [account] = bank.execute(contested).accounts["changed"]

    assert (len(calls), account.balance, len(account.entries)) == (5, 1, 1)
    assert bank.stored() == ([1, 0], 1)
    assert not caplog.text


@on_servers
@pytest.mark.parametrize(("is_joined", "attempts"), [(False, 1), (False, 8), (True, 8)])
def test_the_victim_of_a_deadlock_is_retried(bank, url, is_joined, attempts):
    both_have_locked = threading.Barrier(2, timeout=60)
    calls = []

    def deposit_in_both(first, work):
        calls.append(first)
        if url.get_backend_name() == "postgresql":
            work.session.execute(sa.text("SET LOCAL deadlock_timeout = '50ms'"))
        deposit(first, work)
        work.session.flush()
        if calls.count(first) == 1:
            both_have_locked.wait()
        if is_joined:
            bank.execute(deposit, 3 - first)
        else:
            deposit(3 - first, work)

    bank.execute(lambda _, work: work.get(Account, 1))  # two loops must not connect first at once
    with ThreadPoolExecutor(2) as pool:
        futures = [
            pool.submit(bank.execute, deposit_in_both, first, attempts=attempts) for first in (1, 2)
        ]
    errors = [future.exception() for future in futures if future.exception()]

    if attempts == 1:
        [error] = errors
        assert isinstance(error, ConcurrencyError)
        assert "deadlock" in str(error).lower()
        assert bank.stored() == ([1, 1], 2)
    else:
        assert not errors
        assert len(calls) > 2
        assert bank.stored() == ([2, 2], 4)


@on_servers
def test_a_commit_whose_response_is_lost_is_not_retried(bank, url, mode):
    calls = []
    with TcpGate((url.host, url.port)) as gate, contextlib.ExitStack() as stack:

        def lose_response(_connection):
            stack.enter_context(gate.answering(at_most_bytes=0))

        def unconfirmed(account_id, work):
            calls.append(account_id)
            deposit(account_id, work)
            sa.event.listen(work.session.connection(), "commit", lose_response)

        with pytest.raises(CommitOutcomeUnknownError):
            Bank(url.set(host="127.0.0.1", port=gate.port), mode).execute(unconfirmed)

    assert calls == [1]
    assert bank.stored() == ([1, 0], 1)


def test_a_conflict_in_a_listener_after_the_commit_is_not_retried(bank):
    def fail(_session):
        raise ConcurrencyError("of another transaction")

    def listened(account_id, work):
        sa.event.listen(work.session, "after_commit", fail)
        deposit(account_id, work)

    with pytest.raises(ConcurrencyError):
        bank.execute(listened)

    assert bank.stored() == ([1, 0], 1)


@sync_only
@pytest.mark.parametrize("flushes", [False, True])
def test_a_duplicate_key_raises_one_error_without_a_retry(bank, caplog, flushes):
    calls = []

    def open_again(account_id, work):
        calls.append(account_id)
        work.add(Account(id=account_id, balance=0).deposit())
        if flushes:
            work.session.flush()

    with pytest.raises(RefusedByDatabaseError):
        bank.execute(open_again)

    assert calls == [1]
    assert not caplog.text


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_a_caught_database_error_does_not_pass_for_a_commit(bank):
    def careless(_command, work):
        work.session.execute(sa.text("UPDATE accounts SET balance = 5"))
        with contextlib.suppress(sa.exc.DBAPIError):
            work.session.execute(sa.text("SELECT 1 / 0"))

    with pytest.raises(OutboxStoreError):
        bank.execute(careless)


@pytest.mark.parametrize("is_joined", [False, True])
def test_the_function_cannot_end_its_transaction(bank, is_joined):
    def meddle(account_id, work):
        deposit(account_id, work)
        session = work.session
        of_work = work.commit, work.try_commit, work.rollback, work.__enter__
        for end in (*of_work, session.commit, session.rollback, session.close, session.begin):
            with pytest.raises(UnitOfWorkError, match=r"command '\w+' must not"):
                end()
        with session.begin_nested():
            deposit(account_id, work)
        assert bank.stored() == ([0, 0], 0)

    bank.execute((lambda *_: bank.execute(meddle)) if is_joined else meddle)

    assert bank.stored() == ([2, 0], 2)


@async_only
def test_a_cancelled_command_stores_nothing_and_releases_its_lock(bank, caplog):
    async def stall(has_written, work: AsyncUnitOfWork):
        await deposit_async(1, work)
        await work.session.flush()
        has_written.set()
        await asyncio.Event().wait()

    async def main():
        has_written = asyncio.Event()
        task = asyncio.create_task(bank.app.execute(stall, has_written))
        await has_written.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await asyncio.gather(*(bank.app.execute(deposit_async, 2) for _ in range(3)))

    asyncio.run(main())

    assert bank.stored() == ([0, 3], 3)
    assert not caplog.text


@sync_only
def test_a_generated_id_cannot_be_returned_before_the_flush(bank):
    def open_account(flushes, session: orm.Session) -> int:
        account = Account()
        session.add(account)
        if flushes:
            session.flush()
        return account.id

    def open_silently(_command, work: IUnitOfWork) -> None:
        work.add(Account())

    with pytest.raises(TypeError, match="return the aggregate, or flush"):
        bank.app.execute(open_account, 0)
    assert bank.app.execute(open_account, 1) == 3
    bank.app.execute(open_silently, None)


@sync_only
def test_a_separate_commit_in_a_command_warns_once(bank, caplog):
    def separate(account_id):
        with bank.app.unit_of_work() as work:
            deposit(account_id, work)
            work.commit()

    bank.app.execute(separate, 1)
    bank.app.execute(separate, 1)

    [warning] = caplog.messages
    assert "command 'separate' has committed app.unit_of_work()" in warning
    assert "app.execute" in warning
