"""A process that a subscriber forks does not inherit the worker's signal handling."""

import signal
import subprocess
import sys

import pytest

from tests.support.script import child_environment, needs_fork

_WORKER = "tests.adapters.app.runtime.programs.forking_worker"

pytestmark = needs_fork


@pytest.mark.parametrize(
    "command",
    [["-m", _WORKER], ["-m", "pragmatic_ddd_cli", "run", "--app", f"{_WORKER}:app"]],
    ids=["app.run", "command"],
)
@pytest.mark.extended
def test_a_signal_to_a_forked_child_stops_the_child_and_not_the_worker(command, tmp_path):
    with subprocess.Popen(
        [sys.executable, *command],
        cwd=tmp_path,
        env=child_environment(),
        stdout=subprocess.PIPE,
        text=True,
    ) as worker:
        try:
            lines = [worker.stdout.readline().strip() for _ in range(4)]
        finally:
            worker.terminate()

    assert lines == [
        f"terminated: {-signal.SIGTERM}",
        f"terminated at once: {-signal.SIGTERM}",
        "interrupted: 7",
        "blocked: 0",  # printed for the next event, so the worker is still running
    ]
    assert worker.returncode == 0
