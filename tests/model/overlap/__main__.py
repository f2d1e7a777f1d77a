"""Runs the schedules of overlapping transactions.

python -m tests.model.overlap                             # all of them
python -m tests.model.overlap --quick                     # a sample
python -m tests.model.overlap mariadb publish relay       # by database, setup, state, operation
python -m tests.model.overlap postgresql/plain/claimed/finish/store/3   # one schedule
"""

import argparse
import collections
import logging
import multiprocessing
import os
import random
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed

import attrs

from tests.model.overlap.runner import Result, Runner, StuckError
from tests.model.overlap.scenarios import Scenario, all_scenarios

_DATABASES = ("postgresql", "mariadb")
_QUICK_SCENARIOS = 30
_SCENARIOS_PER_BATCH = 100
_MAX_FAILURES_PER_BATCH = 5
# A scenario's name has its database, setup and state, and then the two operations.
_KINDS_OF_WORDS = (slice(0, 1), slice(1, 2), slice(2, 3), slice(3, 5))
_WORDS_PER_SCENARIO = 5


@attrs.define
class Summary:
    """The results of a batch of scenarios."""

    schedules: int = 0
    covered: int = 0
    cpu_seconds: float = 0.0
    failures: list[str] = attrs.Factory(list)

    def record(self, result: Result, *, is_verbose: bool) -> None:
        self.schedules += 1
        self.covered += result.covers
        if result.problems:
            self.failures.append(result.name)
        if result.problems or is_verbose:
            print("FAILED" if result.problems else "passed", result, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.model.overlap")
    parser.add_argument("--quick", action="store_true", help="run a sample of the scenarios")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample")
    parser.add_argument("--verbose", action="store_true", help="print the steps of every schedule")
    parser.add_argument("parts", nargs="*", metavar="PART", help="a word, or a schedule's name")
    arguments = parser.parse_args()
    try:
        scenarios, step = select(arguments.parts)
    except ValueError as error:
        parser.error(str(error))
    if arguments.quick and len(scenarios) > _QUICK_SCENARIOS:
        sample = set(random.Random(arguments.seed).sample(scenarios, _QUICK_SCENARIOS))
        scenarios = [scenario for scenario in scenarios if scenario in sample]
    print(f"Running {len(scenarios)} scenarios", flush=True)
    failures = _run_all(scenarios, step, is_verbose=arguments.verbose)
    if failures:
        print("To repeat a failed schedule:")
    for name in failures:
        print(f"  make overlap PARTS={name}")
    return 1 if failures else 0


def select(parts: Sequence[str]) -> tuple[list[Scenario], int | None]:
    """Return the scenarios that the arguments select, and the step if they name one schedule.

    Words of the same kind are alternatives, and a scenario must match each kind that is given.
    """
    scenarios = [scenario for database in _DATABASES for scenario in all_scenarios(database)]
    if len(parts) == 1 and "/" in parts[0]:
        words = tuple(parts[0].split("/"))
        prefix = words[:_WORDS_PER_SCENARIO]
        step = int(words[-1]) if words != prefix else None
        scenarios = [scenario for scenario in scenarios if scenario.words[: len(prefix)] == prefix]
    else:
        step = None
        scenarios = _with_words(scenarios, set(parts))
    if not scenarios:
        raise ValueError(f"no scenario matches {' '.join(parts)}")
    return scenarios, step


def _with_words(scenarios: Sequence[Scenario], wanted: set[str]) -> list[Scenario]:
    known = [
        {word for scenario in scenarios for word in scenario.words[kind]}
        for kind in _KINDS_OF_WORDS
    ]
    if unknown := wanted.difference(*known):
        choices = "; ".join(", ".join(sorted(words)) for words in known)
        raise ValueError(f"unknown part: {', '.join(sorted(unknown))}; choose from: {choices}")
    for kind, words in zip(_KINDS_OF_WORDS, known, strict=True):
        if not wanted.isdisjoint(words):
            scenarios = [
                scenario for scenario in scenarios if not wanted.isdisjoint(scenario.words[kind])
            ]
    return list(scenarios)


def _run_all(scenarios: Sequence[Scenario], step: int | None, *, is_verbose: bool) -> list[str]:
    """Run batches in processes, each on its own database, and return the failed schedules."""
    by_setup = collections.defaultdict(list)
    for scenario in scenarios:
        by_setup[scenario.database, scenario.setup].append(scenario)
    batches = [
        similar[start : start + _SCENARIOS_PER_BATCH]
        for similar in by_setup.values()
        for start in range(0, len(similar), _SCENARIOS_PER_BATCH)
    ]
    # One more than the cores, because MariaDB's commits wait for the disk.
    workers = min(len(batches), min(os.cpu_count() or 1, 4) + 1)
    summaries = []
    with ProcessPoolExecutor(workers, multiprocessing.get_context("fork")) as pool:
        futures = {pool.submit(_run_batch, batch, step, is_verbose): batch for batch in batches}
        for future in as_completed(futures):
            summaries.append(summary := future.result())
            first = futures[future][0]
            print(
                f"[{len(summaries)}/{len(batches)}] {first.database}/{first.setup}: "
                f"{summary.schedules} schedules, {len(summary.failures)} failed",
                flush=True,
            )
    failures = [name for summary in summaries for name in summary.failures]
    schedules = sum(summary.schedules for summary in summaries)
    equivalent = sum(summary.covered for summary in summaries) - schedules
    cpu_seconds = sum(summary.cpu_seconds for summary in summaries)
    print(
        f"{len(failures)} of {schedules} schedules failed, and {equivalent} more are equivalent to "
        f"these. They took {cpu_seconds:.0f} s of CPU time, without the servers."
    )
    return failures


def _run_batch(scenarios: Sequence[Scenario], step: int | None, is_verbose: bool) -> Summary:
    logging.disable()  # takeovers and late events are expected, and failures are reported
    summary = Summary()
    started = time.process_time()
    with Runner(scenarios[0].database, scenarios[0].setup) as runner:
        try:
            for scenario in scenarios:
                for result in runner.run(scenario, step):
                    summary.record(result, is_verbose=is_verbose)
                    if result.problems:  # its other schedules would mostly repeat the report
                        break
                if len(summary.failures) == _MAX_FAILURES_PER_BATCH:
                    break
        except StuckError as error:
            summary.record(error.result, is_verbose=is_verbose)
    summary.cpu_seconds = time.process_time() - started
    return summary


if __name__ == "__main__":
    sys.exit(main())
