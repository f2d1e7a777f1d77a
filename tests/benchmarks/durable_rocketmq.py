"""Durable subscribers compared with a hand-wired inbox, on RocketMQ."""

from tests.benchmarks import durable
from tests.benchmarks.broker_process import measure_each, report
from tests.benchmarks.findings import Findings
from tests.benchmarks.subscribers import Workload


def run(*, quick: bool) -> Findings:
    """Measure from RocketMQ into PostgreSQL."""
    return measure_each("tests.benchmarks.durable_rocketmq", quick=quick, names=["rocketmq"])


def measure(name: str, *, quick: bool) -> Findings:
    workload = Workload(broker=name, aggregates=50 if quick else 200, steps=2)
    return durable.fast_handler(workload, rounds=1 if quick else 3, suffix=f"_{name}")


if __name__ == "__main__":
    report(measure)
