"""The MariaDB benchmarks of the relay and of storing an event, on a disposable MySQL 8.4 server."""

import os
import tempfile
from pathlib import Path
from unittest import mock

from tests.benchmarks import store
from tests.benchmarks.drain import rate_of, relay_drains
from tests.benchmarks.findings import Findings
from tests.benchmarks.handwritten_mariadb import HandwrittenMariaDb
from tests.benchmarks.measurement import in_turn
from tests.services.disposable import disposable
from tests.support.costs.databases import bench_database


def run(*, quick: bool) -> Findings:
    """Start the server, measure, and stop it."""
    with (
        tempfile.TemporaryDirectory(prefix="mysql-") as folder,
        disposable("mysql", Path(folder)) as server,
        mock.patch.dict(os.environ, PRAGMATIC_DDD_MARIADB_URL=server.url),
    ):
        findings = _drain(rows=2_000 if quick else 6_000, rounds=2 if quick else 3)
        findings.add(store.measure("mariadb", name="mysql", rounds=20 if quick else 100))
    return findings


def _drain(*, rows: int, rounds: int) -> Findings:
    with bench_database("mariadb") as database, HandwrittenMariaDb.on(database) as by_hand:
        relay = relay_drains(database)
        measured = in_turn(
            {
                "relay": rate_of(relay, database, rows),
                "handwritten": rate_of(by_hand.drain, database, rows),
                "relay_hot_1": rate_of(relay, database, rows, 1),
                "relay_hot_100": rate_of(relay, database, rows, 100),
            },
            rounds=rounds,
        )
    findings = Findings()
    findings.ratio("relay_vs_handwritten.mysql", measured.ratio("relay", "handwritten"))
    for hot in ("hot_1", "hot_100"):
        findings.ratio(f"hot_vs_unique_mysql.{hot}", measured.ratio(f"relay_{hot}", "relay"))
    findings.medians("events_per_second.mysql", measured)
    return findings
