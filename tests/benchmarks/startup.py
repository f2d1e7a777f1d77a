"""The CPU time and peak memory of short programs, from the interpreter's start to its exit.

    python -m tests.benchmarks.startup

The programs use the package that is installed in this interpreter's environment. Install it as a
user would: the development environment has freezegun, which turns the deferred imports off.
"""

import functools
import importlib.metadata
import importlib.util
import os
import platform
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.measurement import rotating_rounds

ROUNDS = 9
_QUICKSTART = Path(__file__).parents[2] / "examples" / "quickstart.py"
_MODEL_MODULE = Path(__file__).parent / "programs" / "model_module.py"
PROGRAMS = {
    "`import sqlalchemy.orm`, for comparison": [sys.executable, "-c", "import sqlalchemy.orm"],
    "A model module with one aggregate and one event": [sys.executable, str(_MODEL_MODULE)],
    "`examples/quickstart.py`": [sys.executable, str(_QUICKSTART)],
    "`pragmatic-ddd --help`": [str(Path(sys.executable).with_name("pragmatic-ddd")), "--help"],
}


class Usage(NamedTuple):
    cpu_seconds: float
    memory_mib: float


def usage_of(command: Sequence[str]) -> Usage:
    """Run the command in an empty folder, where the checkout cannot shadow the package."""
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process,
    ):
        _, status, resources = os.wait4(process.pid, 0)
    if exit_code := os.waitstatus_to_exitcode(status):
        raise subprocess.CalledProcessError(exit_code, command)
    return Usage(resources.ru_utime + resources.ru_stime, resources.ru_maxrss / 1024)


def main() -> None:
    if importlib.util.find_spec("freezegun"):
        sys.exit("expected an environment without freezegun; see tests/benchmarks/README.md")
    programs = {name: functools.partial(usage_of, command) for name, command in PROGRAMS.items()}
    results = rotating_rounds(programs, rounds=ROUNDS)
    sqlalchemy_version = importlib.metadata.version("sqlalchemy")
    versions = f"Python {platform.python_version()}, SQLAlchemy {sqlalchemy_version}"
    print(f"Median of {ROUNDS} rounds ({versions})\n")
    print("| Program | CPU time (range) | Memory |")
    print("|---|---|---|")
    for name, usages in results.items():
        seconds = [usage.cpu_seconds for usage in usages]
        memory_mib = statistics.median(usage.memory_mib for usage in usages)
        print(
            f"| {name} | {statistics.median(seconds):.2f} s "
            f"({min(seconds):.2f} to {max(seconds):.2f}) | {memory_mib:.0f} MiB |"
        )


if __name__ == "__main__":
    main()
