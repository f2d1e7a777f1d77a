"""A command fails if it has caught an error of asyncpg's own connection."""

import asyncio
import contextlib

import asyncpg
import pytest
import sqlalchemy as sa

from pragmatic_ddd import PragmaticError
from pragmatic_ddd_app import AsyncUnitOfWork
from tests.adapters.app.execution.bank import Account, Bank, Base, deposit_async
from tests.support.databases import own_database
from tests.support.sqlalchemy.statements import statements_of

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture
def bank(tmp_path):
    with own_database("postgresql", tmp_path) as url:
        bank = Bank(sa.make_url(url), "async", roles=[])
        Base.metadata.create_all(bank.observer)
        with bank.observer.begin() as connection:
            connection.execute(sa.insert(Account).values(id=1, version=1))
        yield bank


async def copy_accounts(account_ids, work: AsyncUnitOfWork):
    account = await work.get(Account, 1)
    account.balance = account.balance  # it is marked as changed, but no statement follows
    connection = await (await work.session.connection()).get_raw_connection()
    for account_id in account_ids:
        with contextlib.suppress(asyncpg.UniqueViolationError):
            await connection.driver_connection.copy_records_to_table(
                "accounts", records=[(account_id, 5, 1)], columns=["id", "balance", "version"]
            )


def test_a_command_that_has_caught_an_error_of_the_driver_fails(bank):
    with pytest.raises(PragmaticError, match="has already ended it"):
        asyncio.run(bank.app.execute(copy_accounts, [2, 1]))

    assert bank.stored() == ([0], 0)


def test_a_command_can_write_through_the_driver(bank):
    asyncio.run(bank.app.execute(copy_accounts, [2, 3]))

    assert bank.stored() == ([0, 5, 5], 0)


def test_a_command_that_flushes_sends_no_further_statement(bank):
    with statements_of(sa.Engine) as statements:
        asyncio.run(bank.app.execute(deposit_async, 1))

    assert statements[-1].lstrip().startswith(("INSERT", "WITH"))
    assert "SELECT 1" not in statements
