"""When each kind of bad job is enqueued, and how it must end. ``bad_jobs.py`` has the handlers."""

import collections
import signal
import time
from collections.abc import Callable, Sequence
from typing import Any

import sqlalchemy as sa

from tests.acceptance.faults.neighbours.bad_jobs import ATTEMPTS, IDLE_SECONDS
from tests.acceptance.faults.neighbours.jobs import BadJob, OtherBadJob
from tests.acceptance.faults.neighbours.run import Run
from tests.acceptance.faults.neighbours.verdict import overlapping_jobs

_DEPLOYS = 3
_CRASHES = 5  # two ordinary ones, and three in isolation


def _block_loop(run: Run) -> None:
    run.blocks_loop = True
    run.burst([BadJob(number=0)])
    _expect_outcomes(run, run.wait_for_bad_jobs(1), "DONE", attempts=0)
    run.expect("the liveness failures after a brief block", _liveness_failures(run), 0)
    _expect_log(run, "in call_a_sync_client")
    run.deploy()

    run.burst([OtherBadJob(number=1)])
    run.wait(lambda: _liveness_failures(run), "a liveness check to fail")
    run.deploy()

    run.burst([OtherBadJob(number=2)])
    _wait_for_note(run, "start", 2)  # so that it meets a SIGTERM before its timeout
    run.deploy()
    _expect_outcomes(run, run.wait_for_bad_jobs(3)[1:], "FAILED", attempts=1)
    _expect_neighbours(run)


def _hold_gil(run: Run) -> None:
    run.start_trickle()
    run.burst([BadJob(number=0)])
    [first] = run.wait_for_bad_jobs(1)
    run.expect("that the first job outlasted its lease", first.takeovers > 0, True)
    run.deploy()

    run.burst([BadJob(number=1)])
    _wait_for_note(run, "start", 1)
    run.deploy()
    _expect_outcomes(run, run.wait_for_bad_jobs(2), "DONE", attempts=0)
    run.expect("the most runs of a job without a key", max(_starts(run)), 1, 2)

    run.burst(BadJob(aggregate_id="key", number=2, step=step) for step in range(3))
    _wait_for_note(run, "end", 2)
    run.deploy()
    with_key = run.wait_for_bad_jobs(5)[2:]
    statuses = [delivery.status for delivery in with_key]
    run.expect("the statuses of its queue", statuses, ["DONE"] * 3, ["FAILED", *["PENDING"] * 2])
    _expect_log(run, "durable.lease")
    _expect_neighbours(run)


def _hold_memory(run: Run) -> None:
    jobs = 3
    subscribers = 4
    for first in range(0, _DEPLOYS * jobs, jobs):
        run.burst(BadJob(number=first + offset) for offset in range(jobs))
        _wait_for_note(run, "load", first + jobs - 1)
        run.deploy()
    deliveries = run.wait_for_bad_jobs(_DEPLOYS * jobs * subscribers)
    _expect_outcomes(run, deliveries, "FAILED", attempts=ATTEMPTS)
    # The previous call's thread or task may still be ending.
    kept = max(note.amount for note in run.trace.read("load"))
    run.expect("the most documents that a subscriber's failed calls kept", kept, 0, 1)


def _crash(run: Run) -> None:
    run.crash_statuses = (-signal.SIGSEGV, -signal.SIGKILL)
    run.start_trickle()
    run.burst([BadJob(number=0)])
    _wait_for_note(run, "start", 0)
    run.deploy()
    run.wait_for_bad_jobs(1)
    _expect_crashes(run, 0, at_least=_CRASHES)
    _expect_log(run, "in resize_an_image")  # from faulthandler

    run.burst(BadJob(number=number) for number in (1, 2, 3))
    run.wait(lambda: len(_starts(run)) > 1, "another crash")
    run.deploy()

    run.burst()
    run.deploy()
    # The dead letter is stored as one attempt, whatever the number of crashes.
    _expect_outcomes(run, run.wait_for_bad_jobs(4), "FAILED", attempts=1)
    for number in (1, 2, 3):  # each may have lost its first two claims to another's crash
        _expect_crashes(run, number, at_least=_CRASHES - 2)
    _expect_neighbours(run)


def _outlast_deploy(run: Run) -> None:
    jobs = [
        *(BadJob(aggregate_id=str(number), number=number) for number in range(2)),
        OtherBadJob(aggregate_id="2", number=2),
    ]

    def all_are_running() -> bool:
        """In isolation, two workers could run only two of them."""
        alive = {worker.child.pid for worker in run.started if not worker.child.has_ended()}
        running = {note.call for note in run.trace.read("start") if note.pid in alive}
        return len(running) == len(jobs)

    for number in range(_DEPLOYS):
        run.burst([] if number else jobs)
        run.wait(all_are_running, "the long jobs to run concurrently")
        run.deploy()
        overlapping = overlapping_jobs(run.trace.read("start", "progress"))
        run.expect("the jobs that ran concurrently with their successor", len(overlapping), 0)
    run.wait(all_are_running, "the long jobs to run concurrently")
    (run.folder / "released").touch()
    _expect_outcomes(run, run.wait_for_bad_jobs(len(jobs)), "DONE", attempts=0)
    run.expect("that every deploy interrupted each job", min(_starts(run)) > _DEPLOYS, True)


def _idle_connection(run: Run) -> None:
    for number in range(_DEPLOYS):
        run.burst()
        run.drain()
        idle_at = time.monotonic() + IDLE_SECONDS + 1
        run.wait(lambda end=idle_at: time.monotonic() > end, "the server to close the connections")
        run.write([BadJob(number=number)])
        run.wait_for_bad_jobs(number + 1)
        run.write(jobs=10, steps=1)  # the other worker's connections are closed too
        run.deploy()
    _expect_outcomes(run, run.wait_for_bad_jobs(_DEPLOYS), "DONE", attempts=0)
    run.expect("the mails of each job", _starts(run), [1] * _DEPLOYS)
    ends = run.trace.read("end")
    has_met_closed_connection = any(
        disconnect.pid == end.pid and 0 < disconnect.at - end.at < IDLE_SECONDS
        for disconnect in run.trace.read("disconnect")
        for end in ends
    )
    run.expect("that a mail's commit met a closed connection", has_met_closed_connection, True)


def _liveness_failures(run: Run) -> int:
    return sum(worker.has_failed_liveness for worker in run.started)


def _wait_for_note(run: Run, what: str, number: int) -> None:
    run.wait(
        lambda: any(note.call.order == number for note in run.trace.read(what)),
        f"the {what} of bad job {number}",
    )


def _starts(run: Run) -> list[int]:
    """Return how often each bad job has started."""
    return list(collections.Counter(note.call for note in run.trace.read("start")).values())


def _expect_outcomes(
    run: Run, deliveries: Sequence[sa.Row[Any]], status: str, *, attempts: int
) -> None:
    outcomes = {(delivery.status, delivery.attempts) for delivery in deliveries}
    run.expect("the bad jobs' status and used attempts", outcomes, {(status, attempts)})


def _expect_crashes(run: Run, number: int, *, at_least: int) -> None:
    """A crash during a shutdown may count as a deploy, and is then the first of a new count."""
    stopped = {worker.child.pid for worker in run.started if worker.kill_at is not None}
    pids = [note.pid for note in run.trace.read("start") if note.call.order == number]
    run.expect(f"that job {number} crashed {at_least} times or more", len(pids) >= at_least, True)
    count = 0
    for pid in pids:
        count += 1
        run.expect(f"the crashes of job {number} in a row", count, *range(1, _CRASHES + 1))
        if pid in stopped:
            count = 1


def _expect_neighbours(run: Run) -> None:
    had_neighbour = any(note.amount for note in run.trace.read("start"))
    run.expect("that a healthy call was in flight in a bad job's process", had_neighbour, True)


def _expect_log(run: Run, text: str) -> None:
    run.expect(f"that a worker logged {text!r}", run.has_logged(text), True)


SCENARIOS: dict[str, Callable[[Run], None]] = {
    "crash": _crash,
    "hold_gil": _hold_gil,
    "block_loop": _block_loop,
    "outlast_deploy": _outlast_deploy,
    "idle_connection": _idle_connection,
    "hold_memory": _hold_memory,
}
