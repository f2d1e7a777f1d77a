"""Execute the named runs and print their figures as JSON."""

import argparse
import json
import signal
import sys
from pathlib import Path

from tests.acceptance.brokers.catalogue import NAMES
from tests.acceptance.faults.durable.part import DATABASES, LOCAL, STYLES, Case, run_cases
from tests.acceptance.faults.durable.scenarios import SCENARIOS


def _case(name: str) -> Case:
    parts = name.split("-")
    if len(parts) != len(Case._fields):
        raise argparse.ArgumentTypeError(f"expected {'-'.join(Case._fields)}, got {name!r}")
    for part, known in zip(parts, (SCENARIOS, DATABASES, STYLES, (LOCAL, *NAMES)), strict=True):
        if part not in known:
            raise argparse.ArgumentTypeError(f"expected one of {', '.join(known)}, got {part!r}")
    return Case(*parts)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance.faults.durable")
    parser.add_argument("--folder", type=Path, default=Path("build/faults/durable"))
    parser.add_argument("--concurrency", type=int, choices=range(1, 9), default=6)
    parser.add_argument(
        "cases", nargs="+", type=_case, metavar="RUN", help="such as outage-mariadb-async-kafka"
    )
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    figures = run_cases(
        arguments.cases, arguments.folder.resolve(), concurrency=arguments.concurrency
    )
    print(json.dumps(figures))
    return 1 if figures["problems"] else 0


if __name__ == "__main__":
    sys.exit(main())
