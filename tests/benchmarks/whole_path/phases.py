"""The load on one service, and the check of its effects."""

import random
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import attrs
import sqlalchemy as sa

from tests.benchmarks.measurement import percentile
from tests.benchmarks.table_statistics import analyze_used_tables
from tests.benchmarks.verification import Step, check_delivered
from tests.benchmarks.whole_path.services import Effect, Service
from tests.benchmarks.whole_path.worker import LocalWorker, SeparateWorker
from tests.support.costs.databases import BenchError

Readings = dict[str, float]

_TIMEOUT_SECONDS = 120
_WARM_UP_EVENTS = 15
_BURST_EVENTS = 20
_PAUSE_SECONDS = 0.5
_BOOKKEEPING_SECONDS = 0.3  # a library releases or finishes its job after the handler's commit


@attrs.frozen(kw_only=True)
class Load:
    """The phases of one pass. A phase of size zero is left out.

    Attributes:
        backlog: The events that are committed before the worker starts.
        trickle: The events that are then committed at 10 a second.
        steady: The events that are then offered at 100 a second.
        after_pause: The events that then each follow a burst and half a second without events.
        quiet_seconds: How long the service then has to become idle.
        idle_seconds: How long it is then observed without events.
        subscribers: The handlers of each event.
        has_random_arrivals: Whether the events come at random times, instead of evenly spaced.
    """

    backlog: int
    trickle: int = 0
    steady: int = 0
    after_pause: int = 0
    quiet_seconds: float = 0
    idle_seconds: float = 0
    subscribers: int = 1
    has_random_arrivals: bool = False


class Phases:
    """Runs in the process that commits. ``read_counters`` returns totals from outside of it."""

    def __init__(
        self,
        service: Service,
        worker: LocalWorker | SeparateWorker,
        load: Load,
        read_counters: Callable[[], Readings],
    ) -> None:
        self._service = service
        self._worker = worker
        self._load = load
        self._read_counters = read_counters
        self._begun_at: list[float] = []  # by event number
        self._results: Readings = {}

    def run(self) -> Readings:
        """Return figures named ``phase.figure``. Costs are per event, or per idle second."""
        load = self._load
        self._service.install()
        if isinstance(self._worker, SeparateWorker):
            self._service.start_web_process()
        self._drain(load.backlog)
        if load.trickle:
            self._commit_at_rate(_WARM_UP_EVENTS, 25)
            self._live("trickle", load.trickle, 10)
        if load.steady:
            self._live("steady", load.steady, 100)
        if load.after_pause:
            latencies = [self._latency_after_pause() for _ in range(load.after_pause)]
            self._results["after_pause.p50_ms"] = statistics.median(latencies)
        if load.idle_seconds:
            time.sleep(load.quiet_seconds)
            with self._costs("idle", load.idle_seconds):
                time.sleep(load.idle_seconds)
        self._verify()
        return self._results

    def _drain(self, count: int) -> None:
        with self._costs("write", count):
            for _ in range(count):
                self._commit()
        analyze_used_tables(self._service.setup.url)
        with self._costs("drain", count):
            self._worker.start()
            self._wait_for_handlers()
        # Otherwise, the later phases would be planned for a backlog.
        analyze_used_tables(self._service.setup.url)
        # Some workers finish their start in the background, so the clock waits for an effect.
        commit_times = [effect.committed_at for effect in self._worker.handled()]
        first_commit = min(commit_times)
        later_effects = sum(commit_time > first_commit for commit_time in commit_times)
        later_events = later_effects / self._service.setup.subscribers
        self._results["drain.per_second"] = later_events / (max(commit_times) - first_commit)

    def _live(self, phase: str, count: int, rate: float) -> None:
        first = len(self._begun_at)
        with self._costs(phase, count):
            self._commit_at_rate(count, rate)
        latencies = [
            1000 * (committed_at - self._begun_at[number])
            for number, committed_at in self._worker.handled()
            if number >= first
        ]
        seconds = self._seconds_to_last_effect(self._begun_at[first])
        self._results[f"{phase}.per_second"] = min(rate, count / seconds)
        self._results[f"{phase}.p50_ms"] = statistics.median(latencies)
        self._results[f"{phase}.p99_ms"] = percentile(latencies, 0.99)

    def _latency_after_pause(self) -> float:
        self._commit_at_rate(_BURST_EVENTS, 100)
        time.sleep(_PAUSE_SECONDS - _BOOKKEEPING_SECONDS)
        self._commit()
        self._wait_for_handlers()
        return 1000 * self._seconds_to_last_effect(self._begun_at[-1])

    def _commit_at_rate(self, count: int, rate: float) -> None:
        started = time.perf_counter()
        for arrival in self._arrivals(count, rate):
            time.sleep(max(0, started + arrival - time.perf_counter()))
            self._commit()
        self._wait_for_handlers()

    def _arrivals(self, count: int, rate: float) -> list[float]:
        """Return the seconds after which each event is due. All contenders get the same."""
        if not self._load.has_random_arrivals:
            return [index / rate for index in range(count)]
        chance = random.Random(count)
        return sorted(chance.uniform(0, count / rate) for _ in range(count))

    def _commit(self) -> None:
        self._begun_at.append(time.perf_counter())
        self._service.commit(len(self._begun_at) - 1)

    def _wait_for_handlers(self) -> None:
        expected = len(self._begun_at) * self._service.setup.subscribers
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while (handled := len(self._worker.handled())) < expected:
            if time.monotonic() > deadline:
                raise BenchError(f"expected {expected} effects, got {handled}")
            time.sleep(0.02)
        time.sleep(_BOOKKEEPING_SECONDS)

    def _seconds_to_last_effect(self, started: float) -> float:
        return self._worker.handled()[-1].committed_at - started

    @contextmanager
    def _costs(self, phase: str, divisor: float) -> Iterator[None]:
        before = self._totals()
        yield
        for name, total in self._totals().items():
            self._results[f"{phase}.{name}"] = (total - before[name]) / divisor

    def _totals(self) -> Readings:
        totals = self._read_counters()
        own_cpu_ms = 1000 * time.process_time()
        totals["cpu_ms"] = own_cpu_ms + totals["worker_cpu_ms"] + totals["server_cpu_ms"]
        return totals

    def _verify(self) -> None:
        service = self._service

        def step(subscriber: int, number: int) -> Step:
            return f"order {service.order_id(number)} for subscriber {subscriber}", number

        order = Effect.id if service.is_ordered else Effect.number
        with service.admin.connect() as connection:
            rows = connection.execute(sa.select(Effect.subscriber, Effect.number).order_by(order))
            applied = [step(*row) for row in rows]
        committed = [
            step(subscriber, number)
            for subscriber in range(service.setup.subscribers)
            for number in range(len(self._begun_at))
        ]
        check_delivered(applied, committed)
