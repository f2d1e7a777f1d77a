"""Runs the simulation in each style. ``SEED`` and ``RUNS`` select the slow test's seeds."""

import asyncio
import logging
import os

import pytest
import sqlalchemy as sa

from tests.model.aggregates.engines import async_engine
from tests.model.aggregates.orders import Base, DeclaredOrder, MappedOrder, PureOrder
from tests.model.aggregates.simulation import PlannedError, Simulation, run_without_loop
from tests.support.databases import EVERY_DATABASE, own_database

_STEPS = 25
_FIRST_SEED = int(os.environ.get("SEED") or 100)
_RUNS = int(os.environ.get("RUNS") or 10)

pytestmark = [
    pytest.mark.parametrize("order_class", [DeclaredOrder, MappedOrder, PureOrder]),
    pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"]),
]


@pytest.fixture
def simulate(database_name, order_class, is_async, tmp_path, caplog):
    def run_sync(seed):
        engine = sa.create_engine(url)
        try:
            simulation = Simulation(engine, order_class, seed)
            Base.metadata.create_all(engine)
            run_without_loop(simulation.run(_STEPS))
        finally:
            engine.dispose()

    async def run_async(seed):
        engine = async_engine(database_name, url)
        try:
            simulation = Simulation(engine, order_class, seed)
            async with engine.begin() as connection:
                await connection.run_sync(Base.metadata.create_all)
            await simulation.run(_STEPS)
        finally:
            await engine.dispose()

    def run(seed):
        print(f"To reproduce: make model-aggregates SEED={seed} RUNS=1")
        if is_async:
            asyncio.run(run_async(seed))
        else:
            run_sync(seed)
        # How long a handler holds SQLite's lock depends on the machine's load.
        logged = [
            record.getMessage()
            for record in caplog.records
            if getattr(record, "pragmatic_ddd_code", None) != "sqlite-long-lock"
        ]
        assert [message for message in logged if PlannedError.__name__ not in message] == []

    caplog.set_level(logging.WARNING)
    with own_database(database_name, tmp_path) as url:
        yield run


@pytest.mark.parametrize("database_name", ["sqlite"])
def test_the_stored_state_equals_the_result_of_the_stored_events(simulate):
    simulate(seed=1)


@pytest.mark.slow
@pytest.mark.timeout(_RUNS * 60)
@pytest.mark.parametrize("database_name", EVERY_DATABASE)
def test_the_stored_state_equals_the_result_of_the_stored_events_with_more_seeds(simulate):
    for seed in range(_FIRST_SEED, _FIRST_SEED + _RUNS):
        simulate(seed)
