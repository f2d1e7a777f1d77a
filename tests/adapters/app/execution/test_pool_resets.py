"""On MySQL and MariaDB, no ROLLBACK follows a command's COMMIT, unless it might end something."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Application
from tests.adapters.app.execution.bank import Base, Deposited, deposit, deposit_async
from tests.support.databases import EVERY_DATABASE

pytestmark = [
    pytest.mark.parametrize("url", EVERY_DATABASE[2:], indirect=True),
    pytest.mark.parametrize("mode", ["sync"]),
    pytest.mark.usefixtures("bank"),
]

LOCKING_READ = "SELECT id FROM accounts WHERE id = 2 FOR UPDATE"
WRITE = "UPDATE accounts SET balance = 99 WHERE id = 2"


@pytest.fixture
def engine(url):
    engine = sa.create_engine(url, pool_size=1, max_overflow=0)
    yield engine
    engine.dispose()


def an_app(engine, **options):
    return Application.service(
        "bank", engine, metadata=Base.metadata, events=[Deposited], roles=[], **options
    )


def run_on_driver(connection, statement):
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(statement)


def lock_and_fail(connection):
    """After an error, the driver does not show that a transaction is open."""
    run_on_driver(connection, LOCKING_READ)
    with pytest.raises(connection.ProgrammingError):
        run_on_driver(connection, "not a statement")


def assert_unlocked(bank):
    with bank.observer.begin() as connection:
        connection.exec_driver_sql(f"{LOCKING_READ} NOWAIT")


def test_only_a_failed_command_is_rolled_back(engine):
    app = an_app(engine)

    def count_rollbacks(_, work: IUnitOfWork):
        status = work.session.execute(sa.text("SHOW SESSION STATUS LIKE 'Com_rollback'"))
        return int(status.one().Value)

    def fail(account_id, work: IUnitOfWork):
        deposit(account_id, work)
        raise LookupError

    app.execute(deposit, 1)  # sets up the connection
    before = app.execute(count_rollbacks, None)
    app.execute(deposit, 1)
    assert app.execute(count_rollbacks, None) == before

    with pytest.raises(LookupError):
        app.execute(fail, 1)
    assert app.execute(count_rollbacks, None) > before


@pytest.mark.parametrize("statement", [LOCKING_READ, WRITE], ids=["read", "write"])
def test_the_transaction_of_a_reset_listener_is_rolled_back(bank, engine, statement):
    sa.event.listen(engine, "reset", lambda connection, *_: run_on_driver(connection, statement))

    an_app(engine).execute(deposit, 1)

    assert_unlocked(bank)


@pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])
@pytest.mark.parametrize("statement", [LOCKING_READ, WRITE], ids=["read", "write"])
def test_an_async_engine_rolls_back_that_transaction_too(bank, url, driver, statement):
    engine = create_async_engine(url.set(drivername=f"mysql+{driver}"))

    @sa.event.listens_for(engine.sync_engine, "reset")
    def lock(connection, *_):
        run_on_driver(connection, statement)

    async def main():
        try:
            await an_app(engine).execute(deposit_async, 1)
            assert_unlocked(bank)
        finally:
            await engine.dispose()

    asyncio.run(main())


def test_the_transaction_of_an_after_commit_listener_is_rolled_back(bank, engine):
    def deposit_and_listen(account_id, work: IUnitOfWork):
        connection = work.session.connection().connection

        @sa.event.listens_for(work.session, "after_commit")
        def lock(_):
            lock_and_fail(connection)

        deposit(account_id, work)

    an_app(engine).execute(deposit_and_listen, 1)

    assert_unlocked(bank)


def test_a_connection_of_the_application_is_rolled_back_when_it_is_closed(bank, engine):
    sessions = orm.sessionmaker(engine)
    app = an_app(engine, sessions=sessions)

    with engine.connect() as connection:
        sessions.configure(bind=connection)
        app.execute(deposit, 1)
        lock_and_fail(connection.connection)

    assert_unlocked(bank)
