"""Under a tester, segment ids and raw transactions leave the application's database alone."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.identifiers import SegmentIdGenerator
from pragmatic_ddd.errors import UnknownIdSequenceError
from pragmatic_ddd_app import Application, DomainEvent, run_sync
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemySegmentAllocator,
    SqlAlchemyTransactionOperations,
    id_segment_table,
)
from tests.support.databases import own_database

METADATA = sa.MetaData()
SEGMENTS = id_segment_table(METADATA)


class Placed(DomainEvent, name="shop.placed"):
    pass


def new_ids(engine):
    allocator = SqlAlchemySegmentAllocator(engine, SEGMENTS)
    return SegmentIdGenerator(allocator=allocator, sequence="order", segment_size=100)


def last_ids(engine):
    with engine.connect() as connection:
        return list(connection.scalars(sa.select(SEGMENTS.c.last_id)))


@pytest.fixture
def app(request, tmp_path):
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        app = Application.service("shop", engine, metadata=METADATA, events=[Placed])
        METADATA.create_all(engine)
        new_ids(engine).allocator.create("order", first=500)
        yield app


@pytest.fixture
def suite_engine(app, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/suite.db", poolclass=sa.NullPool)
    METADATA.create_all(engine)
    return engine


def test_ids_come_from_the_suites_database_and_stay_there(app, suite_engine):
    ids = new_ids(app.engine)
    assert ids.next_id() == 500

    for first in (1, 5):
        with OutboxTester(app, engine=suite_engine):
            ids.reserve()
            with app.session() as session:  # it holds SQLite's write lock, and rolls back
                session.execute(sa.delete(app.store.table))
                assert ids.next_id() == first
            assert ids.next_ids(3) == [first + 1, first + 2, first + 3]

    assert ids.next_id() == 501
    assert (last_ids(app.engine), last_ids(suite_engine)) == ([599], [8])


@pytest.mark.parametrize(
    "app",
    [
        "sqlite",
        *(
            pytest.param(name, marks=pytest.mark.service(name))
            for name in ("postgresql", "mariadb")
        ),
    ],
    indirect=True,
)
def test_ids_roll_back_with_the_test(app):
    ids = new_ids(app.engine)

    with app.engine.connect() as connection:
        connection.begin()
        with OutboxTester(app, connection=connection):
            assert [ids.next_id(), ids.next_id()] == [500, 501]
            with pytest.raises(UnknownIdSequenceError):
                ids.allocator.allocate("invoice", size=1)
            ids.allocator.create("invoice", first=70)
            assert ids.allocator.allocate("invoice", size=1).first == 70

    assert last_ids(app.engine) == [499]


@pytest.mark.parametrize("rolls_back", [False, True])
def test_async_ids_are_redirected(app, suite_engine, rolls_back):
    own, suite = (
        create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)
        for engine in (app.engine, suite_engine)
    )
    async_app = Application.service("shop", own, metadata=METADATA, events=[Placed])
    ids = new_ids(own)

    async def run():
        async with suite.connect() if rolls_back else contextlib.nullcontext() as connection:
            if rolls_back:
                await connection.begin()
            with OutboxTester(async_app, engine=suite, connection=connection):
                with pytest.raises(RuntimeError, match="run_sync"):
                    ids.next_id()
                return [await run_sync(ids.next_id), await asyncio.to_thread(ids.next_id)]

    assert asyncio.run(run()) == [1, 2]
    assert (last_ids(app.engine), last_ids(suite_engine)) == ([499], [] if rolls_back else [2])


def test_transaction_operations_use_the_suites_database(app, suite_engine):
    transactions = SqlAlchemyTransactionOperations(app.engine)

    with OutboxTester(app, engine=suite_engine):
        transactions.execute(lambda: transactions.connection.execute(sa.delete(SEGMENTS)))

    assert last_ids(app.engine) == [499]
