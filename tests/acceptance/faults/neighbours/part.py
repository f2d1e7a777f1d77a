"""Chooses the runs, and collects their figures."""

import importlib
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from tests.acceptance.faults.durable.part import (
    LOCAL,
    STYLES,
    Case,
    figures_by_run,
    run_in_processes,
)
from tests.acceptance.faults.neighbours.run import Run
from tests.acceptance.faults.neighbours.scenarios import SCENARIOS
from tests.acceptance.faults.neighbours.verdict import VIOLATIONS
from tests.support.databases import own_database

DATABASES = ("postgresql", "mariadb")


def neighbour_cases(*, quick: bool) -> list[Case]:
    """Return each scenario on both databases, one sync and one async, or on one if ``quick``."""
    cases: list[Case] = []
    for number, scenario in enumerate(SCENARIOS):
        on_both = [
            Case(scenario, database, STYLES[(number + turn) % 2], LOCAL)
            for turn, database in enumerate(DATABASES)
        ]
        cases += [on_both[number // 2 % 2]] if quick else on_both
    return cases


def run_neighbours(cases: Sequence[Case], folder: Path, *, concurrency: int = 4) -> dict[str, Any]:
    """Return the sums of the runs' figures, and under ``by_run`` those of each finished run."""
    importlib.import_module("pragmatic_ddd_cli.commands")  # once, instead of in every worker
    counts = ["jobs", "repeats"]
    totals = run_in_processes(
        _run, cases, folder, concurrency=concurrency, counts=counts, violations=VIOLATIONS
    )
    return {**totals, "by_run": figures_by_run(cases, folder)}


def _run(case: Case, folder: Path) -> dict[str, Any]:
    with closing(ExitStack()) as stack:  # drops the database after errors too
        run = Run(case, stack.enter_context(own_database(case.database, folder)), folder)
        stack.callback(run.close)
        try:
            run.start()
            SCENARIOS[case.scenario](run)
        except TimeoutError as error:  # the figures may show the cause
            run.problems.append(str(error))
        return run.finish()
