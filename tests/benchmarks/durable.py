"""Throughput of durable subscribers compared with a hand-wired inbox; see ``subscribers.py``."""

from contextlib import ExitStack

import attrs

from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn
from tests.benchmarks.subscribers import (
    BATCH_SIZE,
    CONCURRENCY,
    PARTITIONS,
    SLOW_SECONDS,
    Workload,
    inbox_variant,
    variant,
)


def run(*, quick: bool) -> Findings:
    """Measure from Kafka into PostgreSQL."""
    findings = fast_handler(workload(quick=quick), rounds=3 if quick else 5)
    findings.add(slow_handler(workload(quick=quick), rounds=1 if quick else 3))
    return findings


def workload(*, quick: bool, **servers: str) -> Workload:
    return Workload(aggregates=200 if quick else 500, steps=2, **servers)


def _for_batches(single: Workload) -> Workload:
    """Return a backlog that is long enough to time in batches."""
    return attrs.evolve(single, steps=10)


def _for_slow_handler(single: Workload) -> Workload:
    return attrs.evolve(single, steps=1, wait_seconds=SLOW_SECONDS)


def fast_handler(single: Workload, *, rounds: int, suffix: str = "") -> Findings:
    """Measure one event per transaction, and batches."""
    with ExitStack() as stack:
        variants = {
            "inbox": inbox_variant(stack, single),
            "single": variant(stack, single),
            "batch_100": variant(stack, _for_batches(single), batch_size=BATCH_SIZE),
        }
        measured = in_turn(variants, rounds=rounds)
    findings = Findings()
    for name in ("single", "batch_100"):
        findings.ratio(f"durable_vs_inbox{suffix}.{name}", measured.ratio(name, "inbox"))
    findings.medians(f"handled_per_second{suffix}", measured)
    return findings


def slow_handler(single: Workload, *, rounds: int) -> Findings:
    """Measure a handler that waits. The inbox can use at most one thread per partition."""
    slow = _for_slow_handler(single)
    with ExitStack() as stack:
        variants = {
            "inbox": inbox_variant(stack, slow, threads=PARTITIONS),
            "durable": variant(stack, slow, concurrency=CONCURRENCY),
        }
        measured = in_turn(variants, rounds=rounds)
    findings = Findings()
    findings.ratio("durable_vs_inbox.slow_handler", measured.ratio("durable", "inbox"))
    findings.medians("handled_per_second.slow_handler", measured)
    return findings
