"""Test change data capture and write build/cdc.json: python -m tests.acceptance.cdc [PART …]."""

import argparse
import json
import signal
import sys
import time

from tests.acceptance.cdc.failover import failover
from tests.acceptance.cdc.processes import RunError
from tests.acceptance.cdc.run import running
from tests.acceptance.cdc.skips import moved_offset, stall, stall_with_keep_alive
from tests.acceptance.cdc.switch import switch
from tests.acceptance.cdc.verdict import VIOLATIONS, Figures, broken_rules
from tests.services.catalogue import service
from tests.services.command_line import print_error
from tests.services.error import ServiceError
from tests.support import servers
from tests.support.script import ROOT

_REPORT = ROOT / "build" / "cdc.json"
_LOGS = ROOT / "build" / "cdc"
_SKIPS = {
    "stall": (stall, "mariadb"),
    "keep_alive": (stall_with_keep_alive, "mariadb"),
    "moved_offset": (moved_offset, "postgresql"),
}
_PARTS = {
    "postgresql": (failover, "postgresql"),
    "mariadb": (failover, "mariadb"),
    "mysql": (failover, "mysql"),
    "switch": (switch, "postgresql"),
    "switch_mariadb": (switch, "mariadb"),
    **_SKIPS,
}
_COLUMNS = ("events", "duplicates", *VIOLATIONS)
_LAST_LINES = 15


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance.cdc")
    parser.add_argument("--quick", action="store_true", help="use 300 events and kill no worker")
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"{', '.join(_PARTS)} (default: all)"
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - _PARTS.keys():
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    if not servers.answers("kafka"):
        service("kafka").start()
    _REPORT.unlink(missing_ok=True)
    report: dict[str, Figures] = {}
    failed = False
    print(f"{'':14}" + "".join(f"  {column}" for column in _COLUMNS), flush=True)
    for name in arguments.parts or _PARTS:
        scenario, database = _PARTS[name]
        events, workers = (300, 1) if arguments.quick else (900, 1) if name in _SKIPS else (5000, 2)
        started = time.monotonic()
        try:
            with running(database, _LOGS / name, workers=workers) as run:
                figures = report[name] = scenario(run, events)
        except ServiceError as error:
            print_error(name, error)
            problems = ["a server did not start"]
        except (RunError, TimeoutError) as error:
            problems = [str(error)]
        else:
            problems = broken_rules(figures, events=events)
            row = "".join(f"{figures[column]:>{len(column) + 2}}" for column in _COLUMNS)
            print(f"{name:14}{row}  {time.monotonic() - started:.0f} s", flush=True)
        if problems:
            failed = True
            _print_failure(name, problems)
    if runs := [report[name] for name in _SKIPS if name in report]:
        totals = {key: sum(figures[key] for figures in runs) for key in ("skipped", "lost")}
        report["skipped_by_connector"] = {"runs": len(runs)} | totals
        print(f"skipped_by_connector: {report['skipped_by_connector']}")
    _REPORT.write_text(json.dumps(report, indent=2) + "\n")
    print(f"written to {_REPORT.relative_to(ROOT)}")
    return 1 if failed else 0


def _print_failure(name: str, problems: list[str]) -> None:
    folder = _LOGS / name
    for log in sorted([*folder.glob("*.log"), *folder.glob("*/log")]):
        lines = log.read_text(errors="replace").splitlines()[-_LAST_LINES:]
        print(log.relative_to(ROOT), *lines, sep="\n    ", file=sys.stderr)
    for problem in problems:
        print(f"{name}: {problem}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
