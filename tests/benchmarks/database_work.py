"""Counters of the work that a private PostgreSQL server has done."""

import os
from contextlib import suppress
from pathlib import Path

import attrs
import sqlalchemy as sa

from tests.services.process import processes_in
from tests.services.service import Service

# It leaves out transaction control, the business table, and queries marked as the benchmark's.
_STATEMENTS = r"""
SELECT coalesce(sum(calls), 0) /* benchmark */ FROM pg_stat_statements
WHERE query !~* '^(BEGIN|COMMIT|ROLLBACK|ANALYZE)|\morders\M|benchmark'
"""
_WAL = "SELECT pg_current_wal_insert_lsn() - '0/0' /* benchmark */"


@attrs.frozen
class Work:
    """Totals since the server started, or the difference between two readings."""

    statements: float
    wal_bytes: float
    cpu_seconds: float

    def __sub__(self, other: "Work") -> "Work":
        return Work(
            self.statements - other.statements,
            self.wal_bytes - other.wal_bytes,
            self.cpu_seconds - other.cpu_seconds,
        )


@attrs.frozen
class WorkMeter:
    """Reads the counters. ``engine`` must autocommit."""

    server: Service
    engine: sa.Engine

    def install(self) -> None:
        """Restart the server with statement counting, and without background writes."""
        self.execute(
            "ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements",
            "ALTER SYSTEM SET synchronous_commit = off",
            "ALTER SYSTEM SET autovacuum = off",
            "ALTER SYSTEM SET checkpoint_timeout = '1h'",
            "ALTER SYSTEM SET max_wal_size = '8GB'",
            "CREATE EXTENSION pg_stat_statements",
        )
        self.engine.dispose()
        self.server.stop()
        self.server.start()

    def execute(self, *statements: str) -> None:
        with self.engine.connect() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    def read(self) -> Work:
        with self.engine.connect() as connection:
            statements, wal = (connection.scalar(sa.text(query)) for query in (_STATEMENTS, _WAL))
        return Work(float(statements), float(wal), self._cpu_seconds())

    def _cpu_seconds(self) -> float:
        """Include the WAL sender, and backends that have exited, which count for their parent."""
        ticks = 0
        for process in processes_in(self.server.folder / "data", "postgres"):
            with suppress(OSError):
                fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
                ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")
