"""Run the benchmarks and write build/bench.json: python -m tests.benchmarks [PART …]."""

import argparse
import json
import logging
import sys
import time
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from tests.benchmarks import (
    broker_process,
    brokers,
    cdc,
    consumers,
    drain,
    durable,
    durable_rocketmq,
    durable_scale,
    eager,
    fairness,
    growth,
    hot_aggregates,
    latency,
    memory,
    metrics,
    mysql,
    notify,
    operations,
    ready_made,
    retention,
    rocketmq,
    sizing,
    statements,
    store,
    timers,
)
from tests.benchmarks.findings import Findings
from tests.benchmarks.marks import missed
from tests.benchmarks.quiet_machine import DATABASES, leave_running, restored_afterwards
from tests.benchmarks.remote import suite as remote
from tests.benchmarks.table import show

_REPORT = Path("build/bench.json")
_WIDTH = 120  # of the tables in a log

Part = Callable[[bool], Findings]

_PARTS: dict[str, Part] = {
    "drain": lambda quick: drain.run(quick=quick),
    "store": lambda quick: store.run(quick=quick),
    "statements": lambda quick: statements.run(quick=quick),
    "eager": lambda quick: eager.run(quick=quick),
    "app": lambda quick: ready_made.run(quick=quick),
    "metrics": lambda quick: metrics.run(quick=quick),
    "retention": lambda quick: retention.run(quick=quick),
    "growth": lambda quick: growth.run(quick=quick),
    "backlog": lambda quick: memory.run(100_000 if quick else 1_000_000),
    "notify": lambda quick: notify.run(quick=quick),
    "operations": lambda quick: operations.run(quick=quick),
    "mysql": lambda quick: mysql.run(quick=quick),
    "consumers": lambda quick: consumers.run(quick=quick),
    "latency": lambda quick: latency.run(quick=quick),
    "durable": lambda quick: durable.run(quick=quick),
    "durable_rocketmq": lambda quick: durable_rocketmq.run(quick=quick),
    "durable_scale": lambda quick: durable_scale.run(quick=quick),
    "fairness": lambda quick: fairness.run(quick=quick),
    "remote": lambda quick: remote.run(quick=quick),
    "storage": lambda quick: sizing.storage(quick=quick),
    "old_snapshot": lambda quick: sizing.old_snapshot(quick=quick),
    "timers": lambda quick: timers.run(quick=quick),
    "rocketmq": lambda quick: rocketmq.run(quick=quick),
    "brokers": lambda quick: brokers.run(quick=quick),
    "hot": lambda quick: hot_aggregates.run(quick=quick),
    "cdc": lambda quick: cdc.run(quick=quick),
}
# What a part needs beside the databases; brokers.py sees to its own.
_BROKERS = {"rocketmq": ("rocketmq",), "remote": ("rocketmq",), "cdc": ("kafka",)}
_BROKERS |= {"durable": ("kafka",), "durable_scale": ("kafka",), "durable_rocketmq": ("rocketmq",)}
_BROKERS |= dict.fromkeys(("consumers", "latency", "hot"), broker_process.SERVICES)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks")
    parser.add_argument("--quick", action="store_true", help="use less data")
    parser.add_argument("--strict", action="store_true", help="fail if a threshold is missed")
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"{', '.join(_PARTS)} (default: all)"
    )
    arguments = parser.parse_args()
    unknown = set(arguments.parts) - _PARTS.keys()
    if unknown:
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    logging.basicConfig(level=logging.WARNING)
    _REPORT.unlink(missing_ok=True)  # a run that breaks off leaves no figures of an older one
    console = Console(width=None if sys.stdout.isatty() else _WIDTH)
    all_findings = Findings()
    with restored_afterwards():
        for name in arguments.parts or _PARTS:
            leave_running(*DATABASES, *_BROKERS.get(name, ()))
            started = time.monotonic()
            findings = _PARTS[name](arguments.quick)
            show(name, findings, time.monotonic() - started, console)
            all_findings.add(findings)
    report = {"scale": 0.1 if arguments.quick else 1} | all_findings.as_json()
    _REPORT.parent.mkdir(exist_ok=True)
    _REPORT.write_text(json.dumps(report, indent=2) + "\n")
    console.print(f"written to {_REPORT}")
    problems = missed(all_findings.figures)
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems and arguments.strict else 0


if __name__ == "__main__":
    sys.exit(main())
