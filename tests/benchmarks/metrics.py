"""The time that a relay needs to drain a backlog, with and without Prometheus metrics."""

from prometheus_client import CollectorRegistry

from pragmatic_ddd_prometheus import PrometheusMetrics
from tests.benchmarks.drain import rate_of, relay_drains
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn
from tests.support.costs.databases import bench_database


def run(*, quick: bool) -> Findings:
    """Measure on PostgreSQL without a broker, where the metrics have their largest share."""
    rows, rounds = (6_000, 5) if quick else (20_000, 11)
    metrics = PrometheusMetrics(CollectorRegistry())
    with bench_database("postgresql") as database:
        contenders = {
            "without": rate_of(relay_drains(database), database, rows),
            "prometheus": rate_of(relay_drains(database, metrics), database, rows),
        }
        measured = in_turn(contenders, rounds=rounds)
    observed = metrics.registry.get_sample_value(
        "pragmatic_ddd_commit_to_broker_seconds_count", {"path": "relay"}
    )
    assert observed >= rows * rounds
    findings = Findings()
    findings.ratio("metrics_overhead", measured.ratio("without", "prometheus"))  # of rates
    findings.medians("events_per_second.metrics", measured)
    return findings
