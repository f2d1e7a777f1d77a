"""Run the parts and write build/faults.json: python -m tests.acceptance.faults [PART …]."""

import argparse
import json
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.acceptance.faults import contention, eager_ordered, interrupted_commit
from tests.acceptance.faults.broker.process import BrokerProcess
from tests.acceptance.faults.consumer_groups.part import run as run_consumer_groups
from tests.acceptance.faults.durable.part import fault_cases, run_cases
from tests.acceptance.faults.kill.part import run_kills, run_pauses
from tests.acceptance.faults.neighbours.part import neighbour_cases, run_neighbours
from tests.acceptance.faults.outage.part import run as run_outage
from tests.acceptance.faults.rebuild.part import rebuild_cases, run_rebuilds
from tests.acceptance.faults.recovery.part import recovery_cases, run_recoveries
from tests.acceptance.faults.replicas.part import failover_cases, run_failovers
from tests.acceptance.faults.restart.part import run as run_restarts
from tests.acceptance.faults.rules import broken_rules, late_recoveries
from tests.acceptance.faults.silent_database import run as run_silent_database
from tests.acceptance.faults.stage import DATABASES
from tests.acceptance.faults.two_brokers.part import run as run_two_brokers
from tests.services.catalogue import services

_REPORT = Path("build/faults.json")
_FOLDER = Path("build/faults")
_OF_LATE_ONES = (
    "The late events were delivered. The limits assume an idle machine; if this one was busy, "
    "run that part again."
)

Figures = dict[str, Any]
Part = Callable[[bool, Path, int], Figures]


def _contention(quick: bool, folder: Path, port: int) -> Figures:
    return {
        database: contention.run(database, quick=quick, folder=folder, broker_port=port)
        for database in DATABASES
    }


_PARTS: dict[str, Part] = {
    "kill": lambda quick, folder, port: run_kills(quick=quick, folder=folder, broker_port=port),
    "contention": _contention,
    "eager_ordered": lambda quick, folder, port: eager_ordered.run(
        quick=quick, folder=folder, broker_port=port
    ),
    "outage": lambda quick, folder, _: run_outage(quick=quick, folder=folder),
    "restart": lambda quick, folder, port: run_restarts(
        quick=quick, folder=folder, broker_port=port
    ),
    "interrupted_commit": lambda quick, folder, _: interrupted_commit.run(
        quick=quick, folder=folder
    ),
    "two_brokers": lambda quick, folder, _: run_two_brokers(quick=quick, folder=folder),
    "consumer_groups": lambda quick, folder, _: run_consumer_groups(quick=quick, folder=folder),
    "silent_database": lambda quick, _folder, _port: run_silent_database(quick=quick),
    "stale_owner": lambda quick, folder, port: run_pauses(
        quick=quick, folder=folder, broker_port=port
    ),
    "durable": lambda quick, folder, _: run_cases(fault_cases(quick=quick), folder),
    "neighbours": lambda quick, folder, _: run_neighbours(neighbour_cases(quick=quick), folder),
    "recovery": lambda quick, folder, _: run_recoveries(recovery_cases(), folder, quick=quick),
    "rebuild": lambda quick, folder, _: run_rebuilds(rebuild_cases(quick=quick), folder),
    "replicas": lambda quick, folder, _: run_failovers(failover_cases(quick=quick), folder),
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance.faults")
    parser.add_argument("--quick", action="store_true", help="run each kind of fault once")
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"{', '.join(_PARTS)} (default: all)"
    )
    arguments = parser.parse_args()
    unknown = set(arguments.parts) - _PARTS.keys()
    if unknown:
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    # Like Ctrl-C, this stops the children and the broker.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    for service in services():
        service.start()
    _REPORT.unlink(missing_ok=True)  # an aborted run must not leave an older report
    report: Figures = {}
    for name in arguments.parts or _PARTS:
        started = time.monotonic()
        report[name] = _run(name, quick=arguments.quick)
        _show(name, report[name], time.monotonic() - started)
    _REPORT.write_text(json.dumps(report, indent=2) + "\n")
    print(f"written to {_REPORT}")
    broken, late = broken_rules(report), late_recoveries(report)
    for sentence in broken:
        print(f"broken: {sentence}", file=sys.stderr)
    for sentence in late:
        print(f"late: {sentence}", file=sys.stderr)
    if late:
        print(_OF_LATE_ONES, file=sys.stderr)
    return 1 if broken or late else 0


def _run(name: str, *, quick: bool) -> Figures:
    folder = (_FOLDER / name).resolve()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    with BrokerProcess(folder) as broker:
        return _PARTS[name](quick, folder, broker.port)


def _show(name: str, figures: Figures, seconds: float) -> None:
    """Print the numeric figures, one row for each database, server or run."""
    rows = (
        figures if all(isinstance(figure, dict) for figure in figures.values()) else {"": figures}
    )
    rows = {**figures.get("by_run", {}), **rows}
    numbers = {
        title: {
            column: str(figure) for column, figure in row.items() if isinstance(figure, int | float)
        }
        for title, row in rows.items()
    }
    widths = {column: len(column) + 2 for row in numbers.values() for column in row}
    title_width = max([16, *map(len, rows)])
    print(f"\n{name} ({seconds:.0f} s)")
    print(" " * title_width + "".join(f"{column:>{width}}" for column, width in widths.items()))
    for title, row in numbers.items():
        cells = "".join(f"{row.get(column, ''):>{width}}" for column, width in widths.items())
        print(f"{title:{title_width}}{cells}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
