"""Runs the simulation on each database. ``SEED`` and ``RUNS`` select the slow test's seeds."""

import contextlib
import logging
import os

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import make_sqlite_safe
from tests.model.durable.database import Database
from tests.model.durable.simulation import Simulation
from tests.model.durable.system import Process
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.shortcuts import switch_off_shortcuts

_STEPS = 250
_LONG_RUNS = 30
_SECONDS_PER_RUN = 60
_FIRST_SEED = int(os.environ.get("SEED") or 100)
_RUNS = int(os.environ.get("RUNS") or _LONG_RUNS)


@pytest.fixture
def is_prepared():
    """A service leaves a SQLite engine as it is: without WAL, and with the driver's own BEGIN."""
    return False


@pytest.fixture
def simulate(database_name, is_prepared, tmp_path, caplog, monkeypatch):
    # Takeovers log warnings, which would bury the steps in the report of a failure.
    caplog.set_level(logging.ERROR)

    def run(seed):
        # Odd seeds take the general path, so that both paths run in the time of one.
        simulation = Simulation(database, processes[2:] if seed % 2 else processes[:2], seed)
        try:
            simulation.run(_STEPS)
        except BaseException as error:
            error.add_note("\n".join(["Steps:", *simulation.history]))
            error.add_note(f"To reproduce: make model-durable SEED={seed} RUNS=1")
            raise

    with contextlib.ExitStack() as stack:
        engine = sa.create_engine(stack.enter_context(own_database(database_name, tmp_path)))
        stack.callback(engine.dispose)
        if is_prepared:
            make_sqlite_safe(engine)
        processes = [stack.enter_context(contextlib.closing(Process(engine))) for _ in range(2)]
        switch_off_shortcuts(monkeypatch)
        processes += [stack.enter_context(contextlib.closing(Process(engine))) for _ in range(2)]
        database = Database(engine)
        yield run


@pytest.mark.parametrize(
    ("database_name", "seeds"),
    [
        pytest.param("sqlite", range(5), id="sqlite"),
        pytest.param(
            "postgresql", range(5, 7), id="postgresql", marks=pytest.mark.service("postgresql")
        ),
    ],
)
def test_deliveries_and_timers_match_the_model(simulate, seeds):
    for seed in seeds:
        simulate(seed)


@pytest.mark.parametrize(("database_name", "is_prepared"), [("sqlite", True)])
def test_deliveries_and_timers_match_the_model_on_a_prepared_sqlite_engine(simulate):
    simulate(8)


@pytest.mark.slow
@pytest.mark.timeout(_RUNS * _SECONDS_PER_RUN)
@pytest.mark.parametrize("database_name", EVERY_DATABASE)
def test_deliveries_and_timers_match_the_model_with_more_seeds(simulate):
    for seed in range(_FIRST_SEED, _FIRST_SEED + _RUNS):
        simulate(seed)
