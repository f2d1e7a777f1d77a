"""The programs of ``test_suites.py``."""

import signal
import sys
from pathlib import Path

from tests.tooling.suites import Suite, run


def run_commands(scripts, logs, capacity):
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    suites = [
        Suite(name, [sys.executable, "-c", scripts[name]], Path(logs, name)) for name in scripts
    ]
    sys.exit(run(suites, capacity=capacity))
