"""Execute the runs of the named drivers and print their figures as JSON."""

import argparse
import json
import signal
import sys
from pathlib import Path

from tests.acceptance.faults.recovery.part import DRIVERS, recovery_cases, run_recoveries


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance.faults.recovery")
    parser.add_argument("--quick", action="store_true", help="omit the crash")
    parser.add_argument("--folder", type=Path, default=Path("build/faults/recovery"))
    parser.add_argument("drivers", nargs="+", choices=DRIVERS)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    cases = recovery_cases(arguments.drivers)
    figures = run_recoveries(cases, arguments.folder.resolve(), quick=arguments.quick)
    print(json.dumps(figures))
    return 1 if figures["problems"] else 0


if __name__ == "__main__":
    sys.exit(main())
