"""Chooses the runs, and collects their figures."""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from tests.acceptance.faults.durable.part import LOCAL, Case, figures_by_run, run_in_processes
from tests.acceptance.faults.replicas.scenarios import SCENARIOS
from tests.acceptance.faults.replicas.verdict import VIOLATIONS

_QUICK_CASES = (
    Case("kill_master", "mariadb", "sync", "rocketmq"),
    Case("promote", "postgresql", "sync", "rocketmq"),
    Case("promote_one_process", "postgresql", "sync", LOCAL),
    Case("promote_with_worker", "mariadb", "sync", LOCAL),
)
_CASES = (
    *_QUICK_CASES,
    Case("freeze_master", "postgresql", "async", "rocketmq"),
    Case("promote", "mariadb", "sync", "rocketmq"),
    Case("promote_with_worker", "postgresql", "sync", LOCAL),
    Case("promote_one_process", "mariadb", "sync", LOCAL),
)


def failover_cases(*, quick: bool) -> Sequence[Case]:
    """Return all runs or, if ``quick``, two with a broker and two without."""
    return _QUICK_CASES if quick else _CASES


def run_failovers(cases: Sequence[Case], folder: Path, *, concurrency: int = 1) -> dict[str, Any]:
    """Return the sums of the runs' figures, and under ``by_run`` those of each finished run."""
    totals = run_in_processes(
        _run, cases, folder, concurrency=concurrency, counts=["events"], violations=VIOLATIONS
    )
    return {**totals, "by_run": figures_by_run(cases, folder)}


def _run(case: Case, folder: Path) -> dict[str, Any]:
    with closing(ExitStack()) as stack:  # drops the database after errors too
        return SCENARIOS[case.scenario](case, folder, stack)
