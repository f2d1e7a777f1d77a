"""Run some steps, optionally without one of their commands, and print the figures as JSON."""

import argparse
import json
import signal
import sys

from tests.acceptance.e2e.lifecycle.commands import Command
from tests.acceptance.e2e.lifecycle.run import run_lifecycle
from tests.acceptance.e2e.lifecycle.steps import STEPS

_OMITTABLE = ("remove", "remove_event_type", "rename", "move")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance.e2e.lifecycle")
    parser.add_argument("steps", nargs="+", choices=STEPS)
    parser.add_argument("--omit", choices=_OMITTABLE, help="a command without which it must fail")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    omitted = Command[arguments.omit.upper()] if arguments.omit else None
    figures = run_lifecycle(arguments.steps, omitted)
    print(json.dumps(figures))
    return 1 if figures["problems"] else 0


if __name__ == "__main__":
    sys.exit(main())
