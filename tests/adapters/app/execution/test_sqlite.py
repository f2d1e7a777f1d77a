"""Concurrent commands on a SQLite file with the defaults of ``Application.service``."""

import asyncio
import datetime as dt
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_app import Application
from tests.adapters.app.execution.bank import (
    Account,
    Base,
    Deposited,
    Entry,
    async_only,
    deposit,
    deposit_async,
)
from tests.adapters.app.shop import column
from tests.support.waiting import eventually


def wait_for_queue(bank, length):
    queue = bank.app.engine.dialect._pragmatic_ddd_writers
    eventually(lambda: len(queue._turns) == length)


@pytest.fixture
def lock_holder(bank):
    bank.execute(lambda _, work: work.get(Account, 1))  # two loops must not connect first at once
    with bank.observer.connect() as connection:
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        yield connection


@pytest.fixture
def url(url):
    return url.update_query_dict({"timeout": "60"})


@pytest.mark.parametrize(
    "count", [24, pytest.param(400, marks=[pytest.mark.slow, pytest.mark.timeout(600)])]
)
def test_eight_threads_and_a_writing_subscriber_share_a_new_file(tmp_path, caplog, count):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/new.db")
    app = Application.service("bank", engine, metadata=Base.metadata, events=[Deposited])

    @app.subscriber("ledger")
    def book(event: Deposited, session: orm.Session):
        session.get_one(Account, 1).entries.append(Entry())

    def deposit_directly_or_joined(number, session: orm.Session):
        if number % 2:
            app.execute(deposit, 1)
        else:
            session.get_one(Account, 1).deposit()

    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Account(id=1))
    with app, ThreadPoolExecutor(8) as pool:
        futures = [
            pool.submit(app.execute, deposit_directly_or_joined, number, attempts=1)
            for number in range(count)
        ]
        assert not [future.exception() for future in futures if future.exception()]
        app.wait_until_idle(dt.timedelta(minutes=5))

    assert column(engine, "SELECT balance FROM accounts") == [count]
    assert column(engine, "SELECT count(*) FROM entries") == [count]
    # On a loaded machine, the warning about a slow handler also quotes these words.
    assert "Error: database is locked" not in caplog.text
    engine.dispose()


def test_commands_get_the_lock_in_the_order_of_their_arrival(bank, lock_holder):
    futures = []
    with ThreadPoolExecutor(6) as pool:
        for _ in range(6):
            futures.append(pool.submit(bank.execute, deposit))
            wait_for_queue(bank, len(futures))
        lock_holder.rollback()

    assert [future.result().balance for future in futures] == [1, 2, 3, 4, 5, 6]


def test_a_command_times_out_although_the_queue_is_stuck(bank, lock_holder):
    def shorten_timeout(connection):
        connection.exec_driver_sql("PRAGMA busy_timeout = 20")

    with ThreadPoolExecutor(1) as pool:
        patient = pool.submit(bank.execute, deposit)
        wait_for_queue(bank, 1)
        engine = bank.app.engine
        sa.event.listen(engine.sync_engine if bank.is_async else engine, "begin", shorten_timeout)
        with pytest.raises(OutboxStoreError, match="database is locked"):
            bank.execute(deposit)
        lock_holder.rollback()

    assert patient.result().balance == 1


@async_only
def test_a_cancelled_command_leaves_the_queue(bank, lock_holder):
    async def main():
        tasks = []
        for _ in range(3):
            tasks.append(asyncio.create_task(bank.app.execute(deposit_async, 1)))
            await asyncio.to_thread(wait_for_queue, bank, len(tasks))
        tasks[1].cancel()
        await asyncio.to_thread(wait_for_queue, bank, 2)
        lock_holder.rollback()
        await asyncio.wait(tasks)

    asyncio.run(main())

    assert bank.stored() == ([2, 0], 2)
