"""Runs the programs. ``SEED`` and ``PROGRAMS`` select the slow test's seeds."""

import asyncio
import os

import pytest
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from tests.model.aggregates.differential.entry_points import Service
from tests.model.aggregates.engines import async_engine, prepared
from tests.model.aggregates.reports import summary
from tests.model.aggregates.twins.changes import draw_program
from tests.model.aggregates.twins.runner import Runner
from tests.model.aggregates.twins.verdict import find_fault, is_under_rule
from tests.support.databases import EVERY_DATABASE, own_database, start_in_wal_mode

_FIRST_SEED = int(os.environ.get("SEED") or 1000)
_PROGRAMS = int(os.environ.get("PROGRAMS") or 2000)
_FIXED_SEEDS = {"sqlite": range(120), "postgresql": range(120, 180), "mariadb": range(180, 240)}
_MIN_SAMPLE = 60  # fewer programs may be outside the rule by chance

pytestmark = pytest.mark.parametrize("database_name", EVERY_DATABASE)


def test_aggregates_behave_like_their_twins(database_name, tmp_path):
    _check(_FIXED_SEEDS[database_name], database_name, tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(120 + _PROGRAMS)
def test_aggregates_behave_like_their_twins_with_more_seeds(database_name, tmp_path):
    _check(range(_FIRST_SEED, _FIRST_SEED + _PROGRAMS), database_name, tmp_path)


def _check(seeds, database_name, folder):
    programs = [draw_program(seed) for seed in seeds]
    sync_programs = [program for program in programs if not program.is_async]
    async_programs = [program for program in programs if program.is_async]
    with own_database(database_name, folder) as url:
        verdicts = _compare(sync_programs, url, sa.create_engine(url))
        engine = async_engine(database_name, url)
        verdicts |= asyncio.run(greenlet_spawn(_compare, async_programs, url, engine))
    failures = [
        (fault, _report(program, fault, database_name))
        for program, fault in verdicts.items()
        if fault
    ]
    if failures:
        pytest.fail(summary(failures, len(verdicts)), pytrace=False)
    # A mistake in the twins or in the intended rows would otherwise skip programs silently.
    if len(programs) >= _MIN_SAMPLE:
        assert len(verdicts) >= len(programs) / 2, "too few programs fall under the rule"
        assert {program.style for program in verdicts} == {program.style for program in programs}
        assert {program.is_async for program in verdicts} == {False, True}


def _compare(programs, url, engine):
    """Return the fault, or ``None``, of each program that falls under the rule."""
    verdicts = {}
    with prepared(engine), prepared(sa.create_engine(url)) as plain_engine:
        start_in_wal_mode(plain_engine)
        service = Service(engine)
        runner = Runner(plain_engine, service)
        with service:
            for program in programs:
                plain = runner.run(program, as_aggregates=False)
                if is_under_rule(program, plain):
                    verdicts[program] = _first_fault(runner, program, plain)
    return verdicts


def _first_fault(runner, program, plain):
    if fault := find_fault(program, runner.run(program, as_aggregates=True), plain):
        return fault
    actual = runner.run(program, as_aggregates=True, in_plain_session=True)
    fault = find_fault(program, actual, plain, has_unit=False)
    return fault and f"in a plain session, {fault}"


def _report(program, fault, database_name):
    return "\n".join(
        [
            f"Seed {program.seed} on {database_name}: {fault}",
            f"To reproduce: make model-aggregates SEED={program.seed} PROGRAMS=1",
            f"    # style {program.style.name}, {'async' if program.is_async else 'sync'}",
            *(f"    {statement}" for statement in program.statements),
        ]
    )
