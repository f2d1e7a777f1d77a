"""The scenario in which release 1.0.0rc2 and the current code share the tables."""

import contextlib
import functools
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable import traced_worker
from tests.acceptance.faults.durable.run import Run
from tests.acceptance.faults.durable.traced_worker import run_traced, traced_events
from tests.acceptance.faults.durable.worker import Worker
from tests.support.script import ROOT

_OLD = "1.0.0rc2"
_OLD_COMMIT = "f35c61f3"
_CURRENT = "current"
_RELEASES = (_OLD, _CURRENT)
_BACKLOG_STEPS = 10
_LIVE_EVENTS = 8  # that each release must handle before a kill


def mixed_releases(run: Run) -> None:
    """Each release takes over the other's backlog; then they run together, and each is killed."""
    fields = fields_of(run.worker)
    with old_release() as export:
        programs = {
            _OLD: functools.partial(exec_old_worker, traced_worker, export, run.folder, fields),
            _CURRENT: functools.partial(run_traced, run.worker, _CURRENT),
        }
        workers = {_OLD: run.start_program(programs[_OLD])}
        for victim, successor in itertools.permutations(_RELEASES):
            _kill_with_backlog(run, workers.pop(victim))
            workers[successor] = run.start_program(programs[successor])
            run.write(1)
            run.drain()
        workers[_CURRENT] = run.start_program(programs[_CURRENT])
        for victim in _RELEASES:
            _write_until_both_handle(run)
            run.write(_BACKLOG_STEPS)
            kill(run, workers[victim])
            workers[victim] = run.start_program(programs[victim])
        run.start_program(programs[_CURRENT])
        run.write(_BACKLOG_STEPS)
        run.drain()
        run.stop(workers[_OLD])
    _check_participation(run)


def _kill_with_backlog(run: Run, worker: Child) -> None:
    """Kill the only worker while it has claimed events that it has stored."""
    with run.holding("before_single", steps=_BACKLOG_STEPS):
        # The other subscribers finish, which shows that the whole backlog is stored.
        run.drain(absent=("single", "dependent", "follow_up"))
        kill(run, worker)


def kill(run: Run, worker: Child) -> None:
    worker.send(signal.SIGKILL)
    if (status := worker.wait(run.patience)) != -signal.SIGKILL:
        raise RuntimeError(f"expected a running worker, got the exit code {status}")


def _write_until_both_handle(run: Run) -> None:
    def handled(release: str) -> int:
        return len(traced_events(run.folder, "handled", release))

    goals = {release: handled(release) + _LIVE_EVENTS for release in _RELEASES}

    def write_and_check() -> bool:
        run.write(1)
        return all(handled(release) >= goal for release, goal in goals.items())

    run.wait(write_and_check, "both releases to handle live events")


def _check_participation(run: Run) -> None:
    stored = {release: traced_events(run.folder, "stored", release) for release in _RELEASES}
    redelivered = stored[_OLD] & stored[_CURRENT]  # either release may have inserted these
    for storing, handling in itertools.product(_RELEASES, repeat=2):
        events = (stored[storing] - redelivered) & traced_events(run.folder, "handled", handling)
        summary = f"{len(events)} events were stored by {storing} and handled by {handling}"
        print(summary)
        if not events:
            run.problems.append(summary)


@contextlib.contextmanager
def old_release() -> Iterator[Path]:
    """Export it with its tests, because their worker has the failpoints that fit its code."""
    archive = subprocess.run(
        ["git", "archive", _OLD_COMMIT, "pragmatic_ddd", "adapters", "tests"],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        raise RuntimeError(
            f"this scenario needs commit {_OLD_COMMIT} (release {_OLD}) from the git history; use "
            f"a full clone or run 'git fetch --unshallow' ({archive.stderr.decode().strip()})"
        )
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        yield Path(folder)


def fields_of(worker: Worker) -> dict[str, Any]:
    names = ("database_url", "broker", "topic", "is_async", "roles")
    return {name: getattr(worker, name) for name in names}


def exec_old_worker(script: ModuleType, export: Path, folder: Path, fields: dict[str, Any]) -> None:
    command = [sys.executable, "-P", script.__file__, _OLD, export, folder, json.dumps(fields)]
    os.execve(sys.executable, command, os.environ | {"PYTHONPATH": f"{export}:{export}/adapters"})
