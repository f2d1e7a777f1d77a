"""Durable subscribers: latency, many subscribers, large tables and MariaDB."""

from contextlib import ExitStack

import attrs

from tests.benchmarks import durable, durable_backlog, latency
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn, percentile
from tests.benchmarks.subscribers import Workload, own_schema, variant

_SUBSCRIBERS = 20


def run(*, quick: bool) -> Findings:
    """Measure from Kafka into PostgreSQL, unless a key names another server."""
    findings = Findings()
    for measure in (on_mariadb, commit_to_handler, many_subscribers, durable_backlog.run):
        findings.add(measure(quick=quick))
    return findings


def on_mariadb(*, quick: bool) -> Findings:
    workload = durable.workload(quick=quick, database="mariadb")
    return durable.fast_handler(workload, rounds=1 if quick else 3, suffix="_mariadb")


def commit_to_handler(*, quick: bool) -> Findings:
    findings = Findings()
    for name in ("inbox", "durable"):
        with own_schema("postgresql") as engine:
            url = engine.url.render_as_string(hide_password=False)
            subscriber = {"url": url, "durable": name == "durable"}
            milliseconds, rate = latency.sample("kafka", subscriber, quick=quick)
        findings.figure(f"subscriber_latency_p50_ms.{name}", percentile(milliseconds, 0.5))
        findings.figure(f"subscriber_latency_p99_ms.{name}", percentile(milliseconds, 0.99))
        findings.rate(f"commits_per_second.{name}", rate)
    return findings


def many_subscribers(*, quick: bool) -> Findings:
    """Compare handler calls per second. Both sides make the same number of calls."""
    single = Workload(aggregates=200 if quick else 600, steps=2)
    many = attrs.evolve(
        single, aggregates=single.aggregates // _SUBSCRIBERS, subscribers=_SUBSCRIBERS
    )
    with ExitStack() as stack:
        variants = {"1": variant(stack, single), "20": variant(stack, many)}
        measured = in_turn(variants, rounds=1 if quick else 3)
    findings = Findings()
    findings.ratio("durable_20_subscribers_vs_1", measured.ratio("20", "1"))
    findings.medians("handled_per_second.subscribers", measured)
    return findings
