"""A temporary database, and the CPU time that the server spends on it."""

import secrets
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import sqlalchemy as sa

from tests.services.disposable import disposable
from tests.support import servers
from tests.support.costs.databases import BenchError

_SESSIONS = """
SELECT pid FROM pg_stat_activity WHERE datname = :name AND backend_type = 'client backend'
"""
_SERVER_PROGRAMS = ("postgres", "postmaster", "mariadbd", "mysqld")


class Database:
    """A database of one contender. The server must run on this Linux host."""

    def __init__(self, admin: sa.Connection, name: str) -> None:
        self.url = admin.engine.url.set(database=name)
        self._admin = admin
        self._cpu_seconds: dict[int, float] = {}

    def cpu_seconds(self) -> float:
        """Return the total of its PostgreSQL sessions, or of the whole MariaDB or MySQL server.

        A session that has ended counts with its last reading.
        """
        for pid in self._process_ids():
            with suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text().startswith(_SERVER_PROGRAMS):
                    self._cpu_seconds[pid] = cpu_seconds_of(pid)
        if not self._cpu_seconds:
            raise BenchError("expected a database server on this Linux host, to read its CPU time")
        return sum(self._cpu_seconds.values())

    def _process_ids(self) -> list[int]:
        if self._admin.dialect.name == "postgresql":
            return list(self._admin.scalars(sa.text(_SESSIONS), {"name": self.url.database}))
        pid_file = self._admin.scalar(sa.text("SELECT @@pid_file"))
        return [int(Path(pid_file).read_text())]


def cpu_seconds_of(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    # This is clock_getcpuclockid(3). /proc only counts in steps of 10 ms.
    return time.clock_gettime((~pid << 3) | 2)


@contextmanager
def database_server(kind: str) -> Iterator[str]:
    """Yield the URL of the shared PostgreSQL or MariaDB server, or of a disposable MySQL server."""
    if kind != "mysql":
        yield servers.postgresql_url() if kind == "postgresql" else servers.mariadb_url()
        return
    with (
        tempfile.TemporaryDirectory(prefix="mysql-") as folder,
        disposable("mysql", Path(folder)) as mysql,
    ):
        with sa.create_engine(mysql.url, poolclass=sa.NullPool).connect() as admin:
            # These are MySQL's defaults. The test server does not sync its commits.
            admin.exec_driver_sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1, sync_binlog = 1")
        yield mysql.url


@contextmanager
def temporary_database(url: str) -> Iterator[Database]:
    name = f"bench_{secrets.token_hex(5)}"
    engine = sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
    with engine.connect() as admin:
        admin.exec_driver_sql(f"CREATE DATABASE {name}")
        try:
            yield Database(admin, name)
        finally:
            force = "WITH (FORCE)" if engine.dialect.name == "postgresql" else ""
            admin.exec_driver_sql(f"DROP DATABASE {name} {force}")
