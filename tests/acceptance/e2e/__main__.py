"""Run each database and broker pair and the other parts, and write build/e2e.json."""

import argparse
import itertools
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.acceptance.e2e.run import Figures, run_part
from tests.services.catalogue import services
from tests.support.brokers.catalogue import NAMES, broker

_REPORT = Path("build/e2e.json")
_DATABASES = ("postgresql", "mariadb", "sqlite")
_NATIVE_SENDER = "rocketmq_native"  # a further run of the part "rocketmq"
_WEB = "web"
_WEB_BROKERS = ("kafka", "redis")
_DURABLE = "durable"
_CHECKOUT = "checkout"
_LIFECYCLE = "lifecycle"
_PARTS = (*NAMES, _WEB, _DURABLE, _CHECKOUT, _LIFECYCLE)
_COLUMNS = (
    "stored",
    "received",
    "duplicates",
    "overtaken",
    "failed",
    "sent_by_eager",
    "sent_by_relay",
    "sent_natively",
)

# By part, database and broker; for the durable part, only by broker.
# The checkout and the lifecycle are one run each.
Report = dict[str, dict[str, Any]]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.acceptance.e2e",
        description="Run the scenario on each database and broker, then the other parts.",
    )
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"{', '.join(_PARTS)} (default: all)"
    )
    parts = parser.parse_args().parts or _PARTS
    unknown = set(parts) - set(_PARTS)
    if unknown:
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    report: Report = {}
    problems: list[str] = []
    if brokers := [part for part in parts if part in NAMES]:
        problems += _run_pairs(brokers, report)
    if _WEB in parts:
        problems += _run_web(report)
    if _DURABLE in parts:
        problems += _run_durable(report)
    if _CHECKOUT in parts:
        problems += _run_checkout(report)
    if _LIFECYCLE in parts:
        problems += _run_lifecycle(report)
    _REPORT.parent.mkdir(exist_ok=True)
    _REPORT.write_text(json.dumps(report, indent=2) + "\n")
    print(f"written to {_REPORT}")
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


def _run_pairs(brokers: list[str], report: Report) -> list[str]:
    needed = [name for broker_name in brokers for name in broker(broker_name).services]
    for service in services(["postgresql", "mariadb", *needed]):
        service.start()
    problems: list[str] = []
    pairs = list(itertools.product(_DATABASES, brokers))
    if "rocketmq" in brokers:
        pairs.append(("postgresql", _NATIVE_SENDER))
    print(f"{'':44}" + "".join(f"{column:>15}" for column in _COLUMNS), flush=True)
    for part, broker_stopped in (("plain", False), ("broker_stopped", True)):
        for database, over in pairs:
            has_native_sender = over == _NATIVE_SENDER
            figures = run_part(
                part,
                database,
                "rocketmq" if has_native_sender else over,
                broker_stopped=broker_stopped,
                has_native_sender=has_native_sender,
            )
            where = f"{part} {database} {over}"
            problems += [f"{where}: {rule}" for rule in broken_rules(where, figures)]
            report.setdefault(part, {}).setdefault(database, {})[over] = figures
            row = "".join(f"{figures[column]:>15}" for column in _COLUMNS)
            print(f"{part:16}{database:12}{over:16}{row}", flush=True)
    return problems


def _run_web(report: Report) -> list[str]:
    from tests.acceptance.e2e.web import run as web  # slow to import

    for service in services(["postgresql", *_WEB_BROKERS]):
        service.start()
    runs = {over: web.run_web(over) for over in _WEB_BROKERS}
    report[_WEB] = {"postgresql": runs}
    print(f"{_WEB:28}" + "".join(f"{over:>8}" for over in runs))
    for name in sorted(runs[_WEB_BROKERS[0]], key=lambda name: name in web.VIOLATIONS):
        print(f"{name:28}" + "".join(f"{figures[name]:>8}" for figures in runs.values()))
    return [f"web {over}: {rule}" for over in runs for rule in web.broken_rules(runs[over])]


def _run_durable(report: Report) -> list[str]:
    from tests.acceptance.faults.durable.part import broker_cases  # slow to import

    needed = [name for broker_name in NAMES for name in broker(broker_name).services]
    for service in services(["postgresql", "mariadb", *needed]):
        service.start()

    def run(over: str) -> dict[str, Any]:
        command = [str(broker(over).python), "-m", "tests.acceptance.faults.durable"]
        command += ["--folder=build/e2e/durable", *map(str, broker_cases(over))]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        print(f"{_DURABLE:16}{over:14}{done.stdout.strip()}", flush=True)
        if not done.stdout:
            return {"problems": [f"{over}: the runs ended with exit code {done.returncode}"]}
        return dict(json.loads(done.stdout))

    # The others run while RocketMQ's consumer waits for a killed member's locks to expire.
    with ThreadPoolExecutor(2) as pool:
        runs = report[_DURABLE] = dict(zip(NAMES, pool.map(run, NAMES), strict=True))
    return [f"{_DURABLE} {problem}" for figures in runs.values() for problem in figures["problems"]]


def _run_checkout(report: Report) -> list[str]:
    from tests.acceptance.e2e.checkout import run as checkout  # slow to import

    for service in services(["postgresql", "rocketmq"]):
        service.start()
    figures = report[_CHECKOUT] = checkout.run_checkout()
    print(f"{_CHECKOUT:16}{json.dumps(figures)}", flush=True)
    return [f"{_CHECKOUT}: {rule}" for rule in checkout.broken_rules(figures)]


def _run_lifecycle(report: Report) -> list[str]:
    from tests.acceptance.e2e.lifecycle.run import run_lifecycle  # slow to import

    for service in services(["postgresql", "rocketmq"]):
        service.start()
    figures = run_lifecycle()
    report[_LIFECYCLE] = figures
    print(f"{_LIFECYCLE:16}{json.dumps(figures)}", flush=True)
    return [f"{_LIFECYCLE} {problem}" for problem in figures["problems"]]


def broken_rules(where: str, figures: Figures) -> list[str]:
    """Return the rules that a run's figures break. ``where`` is its part, database and broker."""
    expected = {"stored": 5000, "received": 5000, "overtaken": 0, "failed": 0}
    expected["sent_natively"] = 5000 if where.endswith(_NATIVE_SENDER) else 0
    if where.startswith("plain"):
        expected["duplicates"] = 0
    broken = [
        f"{name} is {figures[name]}, not {value}"
        for name, value in expected.items()
        if figures[name] != value
    ]
    must_be_eager = where in ("plain postgresql rocketmq", f"plain postgresql {_NATIVE_SENDER}")
    if must_be_eager and figures["sent_by_eager"] < 4000:
        broken.append(f"sent_by_eager is {figures['sent_by_eager']}, below 4000")
    return broken


if __name__ == "__main__":
    sys.exit(main())
