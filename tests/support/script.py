"""Runs programs in a subprocess, for tests that fork, send signals or exit.

A program is a function in a ``programs`` folder, named as ``"tests.some.module:function"``. The
test does not import it, because its module may patch the library or open connections.
``make check`` verifies the name, and what the module imports and patches.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# On PYTHONPATH, this folder makes each interpreter spend less time in the garbage collector.
STARTUP = ROOT / "tests" / "startup"

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system cannot fork")
needs_proc = pytest.mark.skipif(not Path("/proc/self/task").is_dir(), reason="needs Linux's /proc")


def child_environment(**variables: str) -> dict[str, str]:
    """Return the current environment with this checkout on ``PYTHONPATH``."""
    folders = [str(ROOT), str(ROOT / "adapters")]
    if str(STARTUP) in os.environ.get("PYTHONPATH", "").split(os.pathsep):
        folders.append(str(STARTUP))
    return {**os.environ, "PYTHONPATH": os.pathsep.join(folders), **variables}


def command_for(
    program: str,
    *arguments: object,
    python: str | Path = sys.executable,
    # Many programs deliberately fork while threads are running.
    warnings: str = "ignore::DeprecationWarning",
) -> list[str]:
    """Return the command that calls a program with arguments that can be pickled."""
    pickled = pickle.dumps(arguments).hex()
    return [str(python), "-W", warnings, "-m", "tests.support.run_function", program, pickled]


def run_program(
    program: str,
    *arguments: object,
    timeout_seconds: float = 60,
    variables: Mapping[str, str] | None = None,
    cwd: Path = ROOT,
    **options: str | Path,
) -> subprocess.CompletedProcess[str]:
    """Run a program to completion, with the options of ``command_for``.

    Raises:
        subprocess.TimeoutExpired: It hangs.
    """
    return subprocess.run(
        command_for(program, *arguments, **options),
        cwd=cwd,
        env=child_environment(**(variables or {})),
        capture_output=True,
        text=True,
        timeout=timeout_seconds,
        check=False,
    )
