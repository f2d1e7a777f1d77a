"""The cost of `status` and the console's overview as SENT rows accumulate."""

import asyncio
import functools
import statistics
import time
from contextlib import ExitStack

import httpx

from pragmatic_ddd_console import Console
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.benchmarks.findings import Findings
from tests.benchmarks.measurement import in_turn
from tests.support.costs.databases import BenchError, bench_database
from tests.support.costs.fill import Rows, fill

_DEAD_LETTERS = 20
_WAITING = 1000
_RECENT = 20_000
_CALLS = 10


def run(*, quick: bool) -> Findings:
    findings = Findings()
    million = 100_000 if quick else 1_000_000
    for kind, suffix in (("postgresql", ""), ("mariadb", "_mariadb")):
        with ExitStack() as stack:
            databases = {name: stack.enter_context(bench_database(kind)) for name in ("1m", "100k")}
            for name, count in (("1m", million), ("100k", million // 10)):
                fill(
                    databases[name],
                    Rows(count=count, aggregates=20_000, status="SENT", age_seconds=3600),
                    Rows(count=_DEAD_LETTERS, prefix="dead", of="order", status="FAILED"),
                    Rows(count=_WAITING, aggregates=_DEAD_LETTERS, prefix="waiting", of="order"),
                )
            for database in databases.values():  # last, so that they are still recent
                fill(database, Rows(count=_RECENT, prefix="recent", status="SENT", age_seconds=1))
            status, overview = (
                in_turn(
                    {
                        name: functools.partial(measure, OutboxOperations(database.store()))
                        for name, database in databases.items()
                    },
                    rounds=6,
                )
                for measure in (_milliseconds, _overview_milliseconds)
            )
        ratios = [measured.ratio("1m", "100k") for measured in (status, overview)]
        findings.ratio(f"status_1m_vs_100k{suffix}", max(ratios, key=lambda ratio: ratio.median))
        findings.medians(f"status_ms.{kind}", status)
        findings.medians(f"overview_ms.{kind}", overview)
    return findings


def _milliseconds(operations: OutboxOperations) -> float:
    times = []
    for _ in range(_CALLS):
        started = time.perf_counter()
        report = operations.status()
        times.append(time.perf_counter() - started)
        if (
            sum(blocked.waiting for blocked in report.blocked) != _WAITING
            or not report.sent_per_second
        ):
            raise BenchError(f"expected {_WAITING} waiting rows and a drain rate, got {report}")
    return 1000 * statistics.median(times)


def _overview_milliseconds(operations: OutboxOperations) -> float:
    """Time the page with its longest period, which includes every SENT row."""
    transport = httpx.ASGITransport(Console(operations, auth=lambda _: "bench"))

    async def measure() -> float:
        times = []
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            for _ in range(_CALLS):
                started = time.perf_counter()
                page = await client.get("/?window=24h")
                times.append(time.perf_counter() - started)
                if "bar estimate" not in page.text:
                    raise BenchError(f"expected a chart of the SENT rows, got {page.text}")
        return 1000 * statistics.median(times)

    return asyncio.run(measure())
