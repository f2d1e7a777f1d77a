"""Chooses the runs, executes several at a time, and adds up their figures."""

import contextlib
import functools
import importlib
import itertools
import json
import secrets
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable.run import Run
from tests.acceptance.faults.durable.scenarios import SCENARIOS, WAL_SCENARIO
from tests.acceptance.faults.durable.verdict import VIOLATIONS
from tests.acceptance.faults.durable.worker import Worker
from tests.support.brokers.catalogue import broker
from tests.support.brokers.topics import group_of
from tests.support.databases import own_database

DATABASES = ("postgresql", "mariadb", "sqlite")
STYLES = ("sync", "async")
LOCAL = "local"

_PATIENCE_SECONDS = 90
_DRIVERS = (
    *("psycopg", "asyncpg", "aiomysql", "aiosqlite"),
    *(f"sqlalchemy.dialects.{name}" for name in ("postgresql", "mysql", "sqlite")),
)
# The scenarios in which the broker matters.
_ON_EACH_BROKER = {
    "suspend_before_store_commit": "postgresql",
    "deploy": "mariadb",
    "outage": "postgresql",
    "rebalance": "mariadb",
    "kill_before_store_commit": "sqlite",
    "kill_before_ack": "sqlite",
}


class Case(NamedTuple):
    """What one run does, and where."""

    scenario: str
    database: str
    style: str
    broker: str

    def __str__(self) -> str:
        return "-".join(self)


RunCase = Callable[[Case, Path], dict[str, Any]]


def fault_cases(*, quick: bool) -> list[Case]:
    """Return every combination or, if ``quick``, one to four for each scenario."""
    cases: list[Case] = []
    for number, scenario in enumerate(SCENARIOS):
        # Without a broker, the suspended process would also be the relay; see ``stale_owner``.
        # The other scenarios then also kill the sender, and cut it off.
        brokers = ["redis"] if scenario.startswith(("suspend", "sender")) else ["redis", LOCAL]
        if scenario == "bulks":  # only without a broker does a worker have a relay
            chosen = list(itertools.product(("postgresql", "mariadb"), STYLES, [LOCAL]))
        elif scenario == WAL_SCENARIO:
            on_sqlite = list(itertools.product(["sqlite"], STYLES, brokers))
            chosen = [("sqlite", "sync", LOCAL)] if quick else on_sqlite
        elif quick:
            chosen = [
                (DATABASES[(number + turn) % 3], STYLES[(number + turn) % 2], brokers[-turn])
                for turn in (0, 1)
            ]
        else:
            chosen = list(itertools.product(DATABASES, STYLES, brokers))
        cases += [Case(scenario, *combination) for combination in chosen]
    return cases


def broker_cases(name: str) -> list[Case]:
    """Return the runs of ``make e2e`` for one broker."""
    return [
        Case(scenario, database, style, name)
        for (scenario, database), style in zip(_ON_EACH_BROKER.items(), itertools.cycle(STYLES))
    ]


def run_cases(cases: Sequence[Case], folder: Path, *, concurrency: int = 4) -> dict[str, Any]:
    """Return the sums of the runs' figures."""
    return run_in_processes(
        _run, cases, folder, concurrency=concurrency, counts=["calls"], violations=VIOLATIONS
    )


def run_in_processes(
    run: RunCase,
    cases: Sequence[Case],
    folder: Path,
    *,
    concurrency: int,
    counts: Sequence[str],
    violations: Sequence[str],
) -> dict[str, Any]:
    """Return the sums. The figures and logs of each run stay in a folder with its name."""
    for name in _DRIVERS:  # once, instead of in every forked process
        importlib.import_module(name)
    for name in {case.broker for case in cases} - {LOCAL}:
        broker(name)
    waiting, children = list(cases), list[Child]()
    try:
        while (running := sum(not child.has_ended() for child in children)) or waiting:
            if waiting and running < concurrency:
                own = folder / str(case := waiting.pop(0))
                shutil.rmtree(own, ignore_errors=True)
                own.mkdir(parents=True)
                work = functools.partial(_write_figures, run, case, own)
                children.append(Child.start(str(case), work, log=own / "run.log"))
            time.sleep(0.1)
    finally:
        for child in children:
            child.end(_PATIENCE_SECONDS)
    totals, problems = dict.fromkeys(("runs", *counts, *violations), 0), []
    for case, child in zip(cases, children, strict=True):
        if child.status:
            log = (folder / str(case) / "run.log").read_text()
            last_line = log.rstrip().rpartition("\n")[2]
            problems.append(f"{case} did not finish: {last_line}; see {folder / str(case)}")
            continue
        figures = json.loads((folder / str(case) / "figures.json").read_text()) | {"runs": 1}
        totals = {name: count + figures[name] for name, count in totals.items()}
        broken = [f"{name} is {figures[name]}" for name in violations if figures[name]]
        problems += [f"{case}: {problem}" for problem in (*broken, *figures["problems"])]
    return {**totals, "problems": problems}


def figures_by_run(cases: Sequence[Case], folder: Path) -> dict[str, Any]:
    """Return the figures of each run that has finished."""
    files = {str(case): folder / str(case) / "figures.json" for case in cases}
    return {name: json.loads(file.read_text()) for name, file in files.items() if file.exists()}


def _write_figures(run: RunCase, case: Case, folder: Path) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    started = time.monotonic()
    figures = run(case, folder) | {"seconds": round(time.monotonic() - started, 1)}
    (folder / "figures.json").write_text(json.dumps(figures) + "\n")


def _run(case: Case, folder: Path) -> dict[str, Any]:
    topic = f"app-faults-{secrets.token_hex(6)}"
    over = None if case.broker == LOCAL else broker(case.broker)

    def create_topics() -> None:
        if over is not None:
            for name in (topic, worker.audit_topic, worker.own_topic):
                over.create_topic(name)
            over.create_group(group_of(topic))

    with contextlib.closing(contextlib.ExitStack()) as stack:  # drops the database after errors too
        worker = Worker(
            database_url=stack.enter_context(own_database(case.database, folder)),
            broker=None if over is None else over.name,
            topic=topic,
            folder=folder,
            is_async=case.style == "async",
            roles="write,relay,consume" if over is None else "consume",
            prepares_sqlite=case.scenario == WAL_SCENARIO,
        )
        run = Run(worker, _PATIENCE_SECONDS + (0 if over is None else over.takeover_seconds))
        stack.callback(run.close)
        run.wait(run.fork(create_topics).has_ended, "the topics")  # a client may start threads
        if over is not None:
            run.start_relays()
        SCENARIOS[case.scenario](run)
        return run.finish()
