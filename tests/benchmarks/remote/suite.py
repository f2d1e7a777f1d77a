"""Runs the remote benchmarks, and measures the round trip that the proxy really gives."""

from collections.abc import Sequence

import sqlalchemy as sa

from tests.benchmarks.findings import Findings
from tests.benchmarks.remote import burst, workers
from tests.benchmarks.remote.distance import distant_database, round_trip_seconds
from tests.support import servers

DELAY_SECONDS = 0.02
BENCHMARKS = {"workers": workers.run, "burst": burst.run}


def run(
    names: Sequence[str] = tuple(BENCHMARKS), *, quick: bool, delay_seconds: float = DELAY_SECONDS
) -> Findings:
    findings = Findings()
    with distant_database(sa.make_url(servers.postgresql_url()), delay_seconds) as url:
        findings.rate("remote.round_trip_ms", round_trip_seconds(url) * 1000)
    for name in names:
        findings.add(BENCHMARKS[name](delay_seconds, rounds=1 if quick else 3))
    return findings
