"""Which aggregates stay readable after a unit of work that does not commit."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import AggregateNotFoundError, ConcurrencyError
from tests.adapters.app.execution.bank import Account, Entry, async_only, deposit, sync_only


@pytest.fixture(autouse=True)
def entries(bank):
    with bank.observer.begin() as connection:
        connection.execute(sa.insert(Entry), [{"id": key, "account_id": key} for key in (1, 2)])


def content(account):
    return account.id, account.balance, [entry.id for entry in account.entries]


@sync_only
@pytest.mark.parametrize("key", [2, 404])
def test_an_aggregate_that_was_only_read_stays_readable(bank, key):
    with contextlib.suppress(AggregateNotFoundError), bank.app.unit_of_work() as work:
        account = work.get(Account, 1)
        loaded = content(account)
        work.get(Account, key)

    assert content(account) == loaded == (1, 0, [1])


@async_only
def test_it_stays_readable_on_an_async_engine(bank):
    async def read():
        async with bank.app.unit_of_work() as work:
            return await work.get(Account, 1)

    assert content(asyncio.run(read())) == (1, 0, [1])


@sync_only
@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        lambda account: account.deposit(),
        lambda account: setattr(account, "balance", 5),
        lambda account: account.entries.clear(),
        lambda account: setattr(account.entries[0], "id", 9),
    ],
)
def test_a_changed_aggregate_does_not_show_what_was_rolled_back(bank, change, flushes):
    with bank.app.unit_of_work() as work:
        read = work.get(Account, 1)
        changed = work.get(Account, 2)
        loaded = [content(read), content(changed)]
        change(changed)
        if flushes:
            work.session.flush()

    assert content(read) == loaded[0]
    with pytest.raises(orm.exc.DetachedInstanceError):
        content(changed)
    assert bank.stored() == ([0, 0], 0)


@sync_only
@pytest.mark.parametrize("key", [1, 2])
def test_it_expires_if_a_flush_has_written_it_before_it_was_loaded(bank, key):
    with bank.app.unit_of_work() as work:
        work.session.delete(work.session.get_one(Entry, 1))
        work.get(Account, 2).balance = 5
        work.session.flush()
        work.session.expunge_all()
        account = work.get(Account, key)

    with pytest.raises(orm.exc.DetachedInstanceError):
        _ = account.balance


@sync_only
def test_a_later_unit_of_work_reloads_it_unless_it_has_changed(bank):
    with bank.app.unit_of_work() as work:
        unchanged = work.get(Account, 1)
        changed = work.get(Account, 2)
        (entry,) = unchanged.entries
    changed.deposit()
    for key in (1, 2):
        bank.execute(deposit, key)

    with bank.app.unit_of_work() as work:
        work.add(unchanged)
        assert unchanged.entries[0] is entry
        unchanged.deposit()
        work.commit()
    with bank.app.unit_of_work() as work:
        work.add(changed)
        with pytest.raises(ConcurrencyError):
            work.commit()

    assert bank.stored() == ([2, 1], 3)
