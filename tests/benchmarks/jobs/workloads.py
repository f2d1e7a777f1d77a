"""The measurements. Each takes the contenders, and returns their readings of every round."""

import functools
import statistics
import time
from collections.abc import Mapping
from contextlib import ExitStack

from tests.benchmarks.jobs import usage
from tests.benchmarks.jobs.contender import ORDINARY, URGENT, Handlers
from tests.benchmarks.jobs.deployment import Entry, deployed
from tests.benchmarks.measurement import rotating_rounds
from tests.benchmarks.table_statistics import analyze_used_tables

Readings = dict[str, float]
Rounds = dict[str, list[Readings]]  # by contender

_JOBS_PER_COMMIT = 1_000
_ACKNOWLEDGEMENT_SECONDS = 0.5  # some contenders buffer their acknowledgements
_PAUSE_SECONDS = 6  # this library polls more often for five seconds after a job
_SEPARATION_SECONDS = 0.1
# It is several times slower than the others, and would take most of the time.
_SHARE_OF_BACKLOG = {"procrastinate": 0.25}


def backlog(
    entries: Mapping[str, Entry], *, rounds: int, quick: bool, handlers: Handlers, jobs: int
) -> Rounds:
    """Enqueue all jobs, and then start the worker."""
    if quick:
        jobs //= 4
    runs = {
        name: functools.partial(_drain, entry, handlers, int(jobs * _SHARE_OF_BACKLOG.get(name, 1)))
        for name, entry in entries.items()
    }
    return rotating_rounds(runs, rounds=rounds)


def behind_bulk(entries: Mapping[str, Entry], *, rounds: int, quick: bool) -> Rounds:
    """Enqueue one job of another kind when the worker has begun with a large commit."""
    bulk_size = 1_000 if quick else 10_000
    runs = {
        name: functools.partial(_pass_bulk, entry, bulk_size) for name, entry in entries.items()
    }
    return rotating_rounds(runs, rounds=rounds)


def after_pause(entries: Mapping[str, Entry], *, rounds: int, quick: bool) -> Rounds:
    """Enqueue single jobs for an idle worker. The contenders share their pauses."""
    results: Rounds = {name: [] for name in entries}
    for _ in range(rounds):
        for name, waits in _waits_after_pauses(entries, pauses=2 if quick else 4).items():
            results[name].append({"wait_ms": statistics.median(waits), "max_wait_ms": max(waits)})
    return results


def _drain(entry: Entry, handlers: Handlers, jobs: int) -> Readings:
    numbers = range(jobs)
    with deployed(entry, handlers, jobs) as deployment:
        cpu_before = deployment.cpu_seconds()
        for first in numbers[::_JOBS_PER_COMMIT]:
            deployment.enqueue(numbers[first : first + _JOBS_PER_COMMIT])
        # A real server analyzes too seldom for that to count toward each job's CPU time.
        server_seconds_before = deployment.storage.cpu_seconds()
        analyze_used_tables(deployment.storage.url)
        cpu_before["server"] += deployment.storage.cpu_seconds() - server_seconds_before
        worker_started_at = time.monotonic()
        deployment.start_worker()
        deployment.wait_until_finished(numbers)
        time.sleep(_ACKNOWLEDGEMENT_SECONDS)
        cpu_us = {
            f"{process}_cpu_us": 1_000_000 * (seconds - cpu_before[process]) / jobs
            for process, seconds in deployment.cpu_seconds().items()
        }
        first_job_at = min(deployment.call_log.started_at)
        finished_at = max(deployment.call_log.finished_at)
        return {
            "per_second": jobs / (finished_at - first_job_at),
            "cold_per_second": jobs / (finished_at - worker_started_at),
            "startup_ms": 1000 * (first_job_at - worker_started_at),
            "cpu_us": sum(cpu_us.values()),
            **cpu_us,
            "memory_mib": usage.peak_memory_mib(deployment.worker.pid),
        }


def _pass_bulk(entry: Entry, bulk_size: int) -> Readings:
    handlers = Handlers(is_async=True, concurrency=10, sleep_seconds=0.01, kinds=(ORDINARY, URGENT))
    bulk = range(1, bulk_size + 1)
    with deployed(entry, handlers, bulk_size + 2) as deployment:
        deployment.start_worker()
        deployment.measure_wait_ms(0, URGENT)  # shows that the worker has started
        deployment.enqueue(bulk)
        deployment.wait_until_finished(bulk, at_least=1)
        wait_ms = deployment.measure_wait_ms(bulk.stop, URGENT)
        writer_memory_mib = usage.peak_memory_mib(deployment.writer.pid)
        deployment.wait_until_finished(bulk)
    return {"wait_ms": wait_ms, "writer_memory_mib": writer_memory_mib}


def _waits_after_pauses(entries: Mapping[str, Entry], pauses: int) -> dict[str, list[float]]:
    handlers = Handlers(is_async=False, concurrency=10)
    waits: dict[str, list[float]] = {name: [] for name in entries}
    with ExitStack() as stack:
        deployments = {
            name: stack.enter_context(deployed(entry, handlers, pauses + 1))
            for name, entry in entries.items()
        }
        for deployment in deployments.values():
            deployment.start_worker()
            deployment.measure_wait_ms(0)  # shows that the worker has started
        for pause in range(pauses):
            # The pauses end at different phases of a poll that runs once a second.
            time.sleep(_PAUSE_SECONDS + pause / pauses)
            for name, deployment in deployments.items():
                waits[name].append(deployment.measure_wait_ms(pause + 1))
                time.sleep(_SEPARATION_SECONDS)  # its acknowledgement must not delay the next
    return waits
