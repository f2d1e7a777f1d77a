"""Count the statements in one relay round.

``statements_per_round`` counts SQLAlchemy executions for 200 rows, excluding transaction control.
On MariaDB, driver requests are also counted, because transaction control, isolation level changes
and pool rollbacks each cost a round trip.
"""

from tests.benchmarks.findings import Findings
from tests.support.costs.databases import bench_database
from tests.support.costs.rounds import of_clean_round, of_troubled_round, round_trips_of_clean_round


def run(*, quick: bool) -> Findings:
    """Count; it takes no time worth saving."""
    findings = Findings()
    with bench_database("postgresql") as database:
        findings.figure("statements_per_round.postgresql", len(of_clean_round(database)))
        findings.figure("statements_per_round.with_failures", len(of_troubled_round(database)))
    for kind in ("mariadb", "sqlite"):
        with bench_database(kind) as database:
            clean, troubled = of_clean_round(database), of_troubled_round(database)
            findings.figure(f"statements_per_round.{kind}", len(clean))
            findings.figure(f"statements_per_round_with_failures.{kind}", len(troubled))
            if kind == "mariadb":
                round_trips = round_trips_of_clean_round(database)
                findings.figure("round_trips_per_round.mariadb", round_trips)
    return findings
