"""Executes one run for each driver, and collects their figures."""

import functools
import importlib
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from tests.acceptance.faults.durable.part import LOCAL, Case, figures_by_run, run_in_processes
from tests.acceptance.faults.recovery.database import private_database
from tests.acceptance.faults.recovery.run import Run

#: The URL scheme of each driver that the manual lists.
DRIVERS = {
    "psycopg": "postgresql+psycopg",
    "psycopg_async": "postgresql+psycopg_async",
    "psycopg2": "postgresql+psycopg2",
    "pg8000": "postgresql+pg8000",
    "asyncpg": "postgresql+asyncpg",
    "pymysql": "mysql+pymysql",
    "mysqlclient": "mysql+mysqldb",
    "mysqlconnector": "mysql+mysqlconnector",
    "aiomysql": "mysql+aiomysql",
    "asyncmy": "mysql+asyncmy",
    "sqlite3": "sqlite+pysqlite",
    "aiosqlite": "sqlite+aiosqlite",
}
_VIOLATIONS = ("lost", "applied_twice", "overtaken", "failed_probes")


def recovery_cases(drivers: Iterable[str] = DRIVERS) -> list[Case]:
    """Return a run for each driver.

    Raises:
        SystemExit: A driver is not installed.
    """
    cases = []
    for driver in drivers:
        dialect = sa.URL.create(DRIVERS[driver]).get_dialect()
        try:
            dialect.import_dbapi()
        except ImportError as error:
            raise SystemExit(
                f"cannot import the driver {driver} ({error}); `make faults` installs it"
            ) from error
        database = "mariadb" if dialect.name == "mysql" else dialect.name
        cases.append(Case(driver, database, "async" if dialect.is_async else "sync", LOCAL))
    return cases


def run_recoveries(cases: Sequence[Case], folder: Path, *, quick: bool) -> dict[str, Any]:
    """Return the sums of the runs' figures, and under ``by_run`` those of each finished run."""
    importlib.import_module("pragmatic_ddd_cli.commands")  # once, instead of in every worker
    run = functools.partial(_run, quick=quick)
    totals = run_in_processes(
        run, cases, folder, concurrency=4, counts=["events"], violations=_VIOLATIONS
    )
    return {**totals, "by_run": figures_by_run(cases, folder)}


def _run(case: Case, folder: Path, *, quick: bool) -> dict[str, Any]:
    with (
        private_database(case.database, folder) as database,
        closing(Run(database.engine, folder)) as run,
    ):
        faults = database.faults()
        if quick:
            faults.pop("crash", None)
        try:
            run.start(database.engine.url.set(drivername=DRIVERS[case.scenario]))
            for name, fault in faults.items():
                run.go_through(name, fault)
            run.drain()
        except TimeoutError as error:  # the figures may show the cause
            run.problems.append(str(error))
        return run.finish()
