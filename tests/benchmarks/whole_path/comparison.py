"""Chooses the passes of the part ``whole_path``, and compares their figures."""

import functools
import statistics
import sys
from collections.abc import Callable, Collection, Mapping

import attrs

from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import Measured, rotating_rounds
from tests.benchmarks.whole_path.job_queues import (
    ConcurrentProcrastinate,
    Oban,
    PgQueuer,
    Procrastinate,
    UnorderedProcrastinate,
)
from tests.benchmarks.whole_path.passes import Variant, run_pass
from tests.benchmarks.whole_path.phases import Load, Readings
from tests.benchmarks.whole_path.server import database_server
from tests.benchmarks.whole_path.services import (
    AsyncDurable,
    ConcurrentDurable,
    Durable,
    DurableBatches,
    DurableJobs,
    Floor,
)

_OURS = "pragmatic_ddd"
_BATCHES = "batches"
_MAIN = "postgresql"
_DELAYED = "delay_1ms"
_JOBS = "jobs"
_MARIADB_ROCKETMQ = "mariadb_rocketmq"
_PEERS = {"procrastinate": Procrastinate, "pgqueuer": PgQueuer, "oban": Oban}
_TUNED = {
    _BATCHES: DurableBatches,
    "concurrent": ConcurrentDurable,
    "concurrent_procrastinate": ConcurrentProcrastinate,
}
_ALL = {_OURS: Durable, **_PEERS, **_TUNED, "floor": Floor}
VARIANTS = {
    _MAIN: Variant(contenders=_ALL),
    _JOBS: Variant(contenders={_OURS: DurableJobs, "procrastinate": UnorderedProcrastinate}),
    "asyncpg": Variant(contenders={_OURS: AsyncDurable}),
    "rocketmq": Variant(contenders={_OURS: Durable}, has_rocketmq=True),
    "mariadb": Variant(contenders={_OURS: Durable, "floor": Floor}, database="mariadb"),
    _MARIADB_ROCKETMQ: Variant(
        contenders={_OURS: Durable, "floor": Floor}, database="mariadb", has_rocketmq=True
    ),
    "mysql": Variant(contenders={_OURS: Durable, "floor": Floor}, database="mysql"),
    "worker": Variant(contenders={_OURS: Durable, **_PEERS}, separate_workers=1),
    "worker_mariadb": Variant(contenders={_OURS: Durable}, database="mariadb", separate_workers=1),
    _DELAYED: Variant(contenders=_ALL, delay_seconds=0.001),
}
CONTENDERS = tuple(_ALL)
# Their ratios have targets, or are published.
_WITH_SEVERAL_ROUNDS = (_MAIN, _JOBS, _DELAYED, _MARIADB_ROCKETMQ)
# A peer that such a variant lacks would run exactly as it does in the main variant.
_COMPARED_WITH_MAIN = (_JOBS, "asyncpg", "rocketmq")
_RATIOS = {
    "cpu": "trickle.cpu_ms",
    "latency": "trickle.p50_ms",
    "cpu_at_100": "steady.cpu_ms",
    "latency_at_100": "steady.p50_ms",
    "drain": "drain.per_second",
}
_BATCH_RATIOS = {"drain": "drain.per_second", "drain_cpu": "drain.cpu_ms"}
_COUNTS = ("trickle.round_trips", "trickle.statements", "drain.round_trips")
_REPORTED = (
    *_COUNTS,
    *("trickle.cpu_ms", "trickle.server_cpu_ms", "trickle.p50_ms", "trickle.p99_ms"),
    *("steady.per_second", "steady.cpu_ms", "steady.server_cpu_ms"),
    *("steady.p50_ms", "steady.p99_ms", "write.cpu_ms", "drain.per_second", "drain.cpu_ms"),
)

_Rounds = Mapping[str, list[Readings]]  # by contender
_RunPass = Callable[..., Readings]  # ``run_pass`` for one variant and its server


def run(
    *,
    quick: bool,
    contenders: Collection[str] | None,
    variants: Collection[str] | None,
    rounds: int | None,
) -> Findings:
    contenders = contenders or CONTENDERS
    variants = variants or VARIANTS
    findings = Findings()
    measured: dict[str, _Rounds] = {}
    for name, variant in VARIANTS.items():
        selected = [contender for contender in variant.contenders if contender in contenders]
        if name not in variants or not selected:
            continue
        print(f"measuring {name}: {', '.join(selected)}", file=sys.stderr)
        main_rounds = 2 if quick else 3
        default_rounds = main_rounds if name in _WITH_SEVERAL_ROUNDS else 1
        with database_server(variant.database) as server_url:
            run_one = functools.partial(run_pass, variant, server_url)
            measured[name] = _measure(
                variant, run_one, selected, rounds or default_rounds, quick=quick
            )
            if _OURS in selected:
                findings.add(_compare(name, measured))
            if _BATCHES in selected:
                findings.add(_compare_batches(name, measured[name]))
            # An idle process does the same with jobs, and over a slow network.
            if _OURS in selected and name != _JOBS and not variant.delay_seconds:
                statements = _idle_statements(variant, run_one, quick=quick)
                findings.figure(f"whole_path.{name}.idle_statements_per_second", statements)
        for contender, results in measured[name].items():
            for figure in _REPORTED:
                if figure in results[0]:
                    key = f"whole_path.{name}.{contender}.{figure}"
                    findings.rate(key, _median(results, figure))
    return findings


def _measure(
    variant: Variant, run_one: _RunPass, contenders: list[str], rounds: int, *, quick: bool
) -> _Rounds:
    if variant.delay_seconds:  # one writer cannot commit 100 times a second over this network
        load = Load(backlog=40, trickle=15) if quick else Load(backlog=500, trickle=50)
    elif quick:
        load = Load(backlog=100, trickle=20, steady=50)
    else:
        load = Load(backlog=1_000, trickle=70, steady=200)
    # Evenly spaced events could fall into step with the polls of a separate worker.
    load = attrs.evolve(load, has_random_arrivals=variant.separate_workers > 0)
    timed_passes = {
        contender: functools.partial(run_one, contender, load, counted=False)
        for contender in contenders
    }
    results = rotating_rounds(timed_passes, rounds=rounds)
    if not variant.delay_seconds:
        # Counts are stable, so one short pass through the proxy serves all rounds.
        backlog, trickle = (40, 20) if quick else (100, 40)
        load = attrs.evolve(load, backlog=backlog, trickle=trickle, steady=0)
        for contender in contenders:
            counts = run_one(contender, load, counted=True)
            for readings in results[contender]:
                readings.update({figure: counts[figure] for figure in _COUNTS})
    return results


def _idle_statements(variant: Variant, run_one: _RunPass, *, quick: bool) -> float:
    load = Load(
        backlog=2,
        subscribers=30,
        # A separate worker polls more often for five seconds after an event.
        quiet_seconds=5 if variant.separate_workers else 1.5,
        idle_seconds=3 if quick else 10,
    )
    return run_one(_OURS, load, counted=True)["idle.statements"]


def _compare(variant: str, measured: Mapping[str, _Rounds]) -> Findings:
    findings = Findings()
    prefix = f"whole_path.{variant}"
    rounds = measured[variant]
    ours = rounds[_OURS]
    findings.figure(f"{prefix}.round_trips", _median(ours, "trickle.round_trips"))
    findings.figure(f"{prefix}.latency_ms", _median(ours, "trickle.p50_ms"))
    ratios = {label: figure for label, figure in _RATIOS.items() if figure in ours[0]}
    for peer in _PEERS:
        for label, figure in ratios.items():
            key = f"{prefix}.{label}_vs_{peer}"
            if peer in rounds:
                findings.ratio(key, _measured(rounds, figure).ratio(_OURS, peer))
            elif variant in _COMPARED_WITH_MAIN and peer in measured.get(_MAIN, {}):
                findings.figure(key, _median(ours, figure) / _median(measured[_MAIN][peer], figure))
    if "steady.per_second" in ours[0]:
        findings.figure(f"{prefix}.rate_at_100", _median(ours, "steady.per_second"))
        findings.figure(f"{prefix}.latency_ms_at_100", _median(ours, "steady.p50_ms"))
    return findings


def _compare_batches(variant: str, rounds: _Rounds) -> Findings:
    findings = Findings()
    for peer in _PEERS:
        if peer not in rounds:
            continue
        for label, figure in _BATCH_RATIOS.items():
            ratio = _measured(rounds, figure).ratio(_BATCHES, peer)
            findings.ratio(f"whole_path.{variant}.{_BATCHES}.{label}_vs_{peer}", ratio)
    return findings


def _measured(rounds: _Rounds, figure: str) -> Measured:
    return Measured({name: [readings[figure] for readings in rounds[name]] for name in rounds})


def _median(rounds: list[Readings], figure: str) -> float:
    return statistics.median(readings[figure] for readings in rounds)
