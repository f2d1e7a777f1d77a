"""Chooses the runs, and sets up each one's database and topic."""

import contextlib
import itertools
import secrets
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.acceptance.faults.durable.part import DATABASES, LOCAL, STYLES, Case, run_in_processes
from tests.acceptance.faults.failpoints import Trap
from tests.acceptance.faults.rebuild.processes import FAILPOINTS
from tests.acceptance.faults.rebuild.run import COUNTS, VIOLATIONS, Run
from tests.acceptance.faults.rebuild.service import Service
from tests.support.brokers.catalogue import broker
from tests.support.databases import own_database

BROKERS = ("rocketmq", LOCAL)
SCENARIOS = {
    **{f"kill_{point}": Trap(point=point) for point in FAILPOINTS},
    "suspend": Trap(point="between_batches", signal=signal.SIGSTOP),
    "repeat": None,
}

_PATIENCE_SECONDS = 150  # RocketMQ keeps a killed consumer's queues locked for a minute
_QUICK_CASES = (
    Case("kill_between_batches", "postgresql", "sync", "rocketmq"),
    Case("kill_in_reset", "mariadb", "async", LOCAL),
    Case("kill_in_batch", "sqlite", "sync", LOCAL),
    Case("repeat", "mariadb", "sync", "rocketmq"),
    Case("suspend", "postgresql", "async", LOCAL),
)


def rebuild_cases(*, quick: bool) -> Sequence[Case]:
    """Return each scenario on each database and broker, alternately sync and async."""
    if quick:
        return _QUICK_CASES
    combinations = itertools.product(BROKERS, SCENARIOS, DATABASES)
    return [
        Case(scenario, database, style, broker_name)
        for (broker_name, scenario, database), style in zip(combinations, itertools.cycle(STYLES))
        # The suspended process may hold SQLite's only write lock.
        if (scenario, database) != ("suspend", "sqlite")
    ]


def run_rebuilds(cases: Sequence[Case], folder: Path, *, concurrency: int = 3) -> dict[str, Any]:
    """Return the sums of the runs' figures."""
    return run_in_processes(
        _run, cases, folder, concurrency=concurrency, counts=COUNTS, violations=VIOLATIONS
    )


def _run(case: Case, folder: Path) -> dict[str, Any]:
    topic = None
    if case.broker != LOCAL:
        topic = f"rebuild-{secrets.token_hex(6)}"
        broker(case.broker).create_topic(topic)
    with contextlib.closing(contextlib.ExitStack()) as stack:  # drops the database after errors too
        url = stack.enter_context(own_database(case.database, folder))
        service = Service(database_url=url, topic=topic, is_async=case.style == "async")
        run = Run(service, folder, _PATIENCE_SECONDS, SCENARIOS[case.scenario])
        stack.callback(run.close)
        run.add_read_model()
        run.rebuild()
        return {**run.figures, "problems": run.problems}
