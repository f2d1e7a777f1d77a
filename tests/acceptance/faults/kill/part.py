"""Run the kill and suspension scenarios, a few at a time, in separate processes."""

import multiprocessing
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import attrs

from tests.acceptance.faults.kill.failpoint import FAILPOINTS, Failpoint
from tests.acceptance.faults.kill.play import Task, UnreachedError
from tests.acceptance.faults.kill.run import ALLOWED_SECONDS, KillRun, kill
from tests.acceptance.faults.kill.scenario import EAGER_CUT_SHORT, RELAY_CUT_SHORT
from tests.acceptance.faults.kill.stale_owner import StaleRun, pause
from tests.acceptance.faults.stage import DATABASES

RunT = TypeVar("RunT", KillRun, StaleRun)

# More saturate two cores: the run is no faster, and recovery times include waiting for the CPU.
_SIDE_BY_SIDE = 3
_KILLS = 20
_PAUSES = 5
# A suspension is repeated if another thread holds row locks then, as is likely at some points.
_TRIES = 40

# The points at which a process owns rows and is outside any transaction.
_PAUSE_POINTS = frozenset(
    {
        *("claim.after", "send.before", "send.written", "send.confirmed"),
        *("mark.before", "retry.before", "release.before", "dead.before"),
    }
)


def run_kills(*, quick: bool, folder: Path, broker_port: int) -> dict[str, dict[str, Any]]:
    """Kill a process at every failpoint, on every database; once, or twenty times.

    On two cores, each pass takes about two minutes.
    """
    runs = _run_all(kill, FAILPOINTS, 1 if quick else _KILLS, folder, broker_port)
    return {
        database: _figures([run for run in runs if run.task.database == database])
        for database in DATABASES
    }


def run_pauses(*, quick: bool, folder: Path, broker_port: int) -> dict[str, Any]:
    """Suspend a process past its lease, at every point where it owns rows, on every database."""
    points = [
        failpoint
        for failpoint in FAILPOINTS
        if failpoint.point in _PAUSE_POINTS
        and failpoint.scenario not in (EAGER_CUT_SHORT, RELAY_CUT_SHORT)
    ]
    runs = _run_all(pause, points, 1 if quick else _PAUSES, folder, broker_port)
    verdicts = [run.verdict for run in runs if run.verdict]
    return {
        "writes_accepted": sum(run.accepted for run in runs),
        "writes_refused": sum(run.refused for run in runs),
        "failpoints": len(points),
        "runs": len(runs),
        "lost": sum(verdict.lost for verdict in verdicts),
        "phantoms": sum(verdict.phantoms for verdict in verdicts),
        "overtaken": sum(verdict.overtaken for verdict in verdicts),
        "duplicates_outside_window": sum(verdict.outside_window for verdict in verdicts),
        "problems": sum(bool(run.problem) for run in runs),
    }


def _figures(runs: Sequence[KillRun]) -> dict[str, Any]:
    verdicts = [run.verdict for run in runs if run.verdict]
    return {
        "failpoints": len({run.task.failpoint for run in runs}),
        "runs": len(runs),
        "lost": sum(verdict.lost for verdict in verdicts),
        "phantoms": sum(verdict.phantoms for verdict in verdicts),
        "overtaken": sum(verdict.overtaken for verdict in verdicts),
        "duplicates": sum(verdict.duplicates for verdict in verdicts),
        "duplicates_outside_window": sum(verdict.outside_window for verdict in verdicts),
        "recovery_max_s": round(max(run.recovery_seconds for run in runs), 3),
        "recovery_allowed_s": ALLOWED_SECONDS,
        "late": sum(run.is_late for run in runs),
        "problems": sum(bool(run.problem) for run in runs),
    }


def _run_all[RunT: (KillRun, StaleRun)](
    work: Callable[[Task], RunT],
    failpoints: Iterable[Failpoint],
    times: int,
    folder: Path,
    broker_port: int,
) -> list[RunT]:
    tasks = [
        Task(
            failpoint=failpoint,
            database=database,
            passage=1 + number % failpoint.passages,
            folder=folder,
            broker_port=broker_port,
        )
        for number in range(times)
        for failpoint in failpoints
        for database in DATABASES
    ]
    runs = []
    # Spawned, not forked: each has one thread, and forks processes of its own.
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(_SIDE_BY_SIDE, mp_context=context, initializer=_leave_us) as pool:
        for run in pool.map(partial(_until_reached, work), tasks):
            runs.append(run)
            _report(run)
    return runs


def _until_reached[RunT: (KillRun, StaleRun)](work: Callable[[Task], RunT], task: Task) -> RunT:
    """Repeat with the first pass if the process exited before it reached a later one."""
    for _ in range(_TRIES - 1):
        try:
            return work(task)
        except UnreachedError:
            task = attrs.evolve(task, passage=1)
    return work(task)


def _leave_us() -> None:
    """Let Ctrl-C terminate a worker without a traceback."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def _report(run: KillRun | StaleRun) -> None:
    """Report a failure immediately, while its logs are still available."""
    wrong = [run.problem] if run.problem else []
    verdict = run.verdict
    if verdict and verdict.is_bad:
        wrong.append(str(verdict))
    if isinstance(run, KillRun) and run.is_late:
        wrong.append(f"recovery took {run.recovery_seconds:.2f} s")
    if isinstance(run, StaleRun) and run.accepted:
        wrong.append(f"{run.accepted} writes of a stale owner were accepted")
    if wrong:
        task = run.task
        where = f"{task.failpoint.name} {task.database} {task.passage}"
        print(f"{where}: {'; '.join(wrong)}", file=sys.stderr, flush=True)
