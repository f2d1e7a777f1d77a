"""The command line that executes single runs of a part."""

import argparse
import functools
import json
import signal
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from tests.acceptance.faults.durable.part import DATABASES, STYLES, Case


def _case(choices: Sequence[Collection[str]], name: str) -> Case:
    parts = name.split("-")
    if len(parts) != len(Case._fields):
        raise argparse.ArgumentTypeError(f"expected {'-'.join(Case._fields)}, got {name!r}")
    for part, known in zip(parts, choices, strict=True):
        if part not in known:
            raise argparse.ArgumentTypeError(f"expected one of {', '.join(known)}, got {part!r}")
    return Case(*parts)


def main(
    part: str,
    run_cases: Callable[..., dict[str, Any]],
    scenarios: Collection[str],
    brokers: Collection[str],
    databases: Collection[str] = DATABASES,
) -> int:
    choices = (scenarios, databases, STYLES, brokers)
    parser = argparse.ArgumentParser(prog=f"python -m tests.acceptance.faults.{part}")
    parser.add_argument("--folder", type=Path, default=Path("build/faults", part))
    parser.add_argument("--concurrency", type=int, choices=range(1, 9), default=6)
    parser.add_argument(
        "cases",
        nargs="+",
        type=functools.partial(_case, choices),
        metavar="RUN",
        help=f"such as {next(iter(scenarios))}-mariadb-async-{next(iter(brokers))}",
    )
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    figures = run_cases(
        arguments.cases, arguments.folder.resolve(), concurrency=arguments.concurrency
    )
    print(json.dumps(figures))
    return 1 if figures["problems"] else 0
