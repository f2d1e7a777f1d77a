"""A disposable PostgreSQL primary with a synchronous standby."""

import datetime as dt
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.services import program
from tests.services.error import ServiceError
from tests.services.port import HOST, Port
from tests.services.postgresql import PostgreSql
from tests.services.process import run
from tests.services.service import Service
from tests.support.waiting import holds

_LIMIT = dt.timedelta(seconds=60)


class _Primary(PostgreSql):
    def command(self) -> Sequence[str]:
        # Not in the configuration file, which the standby copies and would obey once promoted.
        return [*super().command(), "--synchronous-standby-names=*"]


class _Standby(PostgreSql):
    def __init__(self, folder: Path, port: Port, primary: Port) -> None:
        super().__init__(folder, port)
        self._primary = primary

    def _create(self, data: Path) -> None:
        data.chmod(0o700)
        if os.geteuid() == 0:
            shutil.chown(data, "postgres", "postgres")
        command = [
            *self._as_its_user(),
            program.path("pg_basebackup"),
            *_connection_options(self._primary),
            f"--pgdata={data}",
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
        ]
        run(command, log=self.folder / "log")


@dataclass(frozen=True)
class ReplicatedPostgreSql:
    """A running primary, each of whose commits waits for the standby."""

    primary: Service
    standby: Service

    @property
    def url(self) -> str:
        """A SQLAlchemy URL that connects to whichever server accepts writes."""
        servers = (self.primary, self.standby)
        hosts = "&".join(f"host={node.server.ports[0].address}" for node in servers)
        return f"postgresql+psycopg://postgres@/postgres?{hosts}&target_session_attrs=read-write"

    def cut_off(self) -> None:
        """Disconnect the standby, which keeps running. Commits on the primary then hang."""
        _query(self.standby, "ALTER SYSTEM SET primary_conninfo = ''")
        _query(self.standby, "SELECT pg_reload_conf()")
        _wait_for_standbys(self.primary, 0)

    def fail_over(self) -> None:
        """Kill the primary and promote the standby, which then has no standby of its own."""
        self.primary.kill()
        if _query(self.standby, "SELECT pg_promote()") != "t":
            raise ServiceError("the standby was not promoted in time", self.standby.log)


@contextmanager
def replicated_postgresql(folder: Path) -> Iterator[ReplicatedPostgreSql]:
    """Start both servers on free ports, and kill them on exit."""
    with Port.kept(2) as port, ExitStack() as stack:
        primary = Service(_Primary(folder / "primary", port))
        standby = Service(_Standby(folder / "standby", port.beside(1), primary=port))
        for service in (primary, standby):
            stack.callback(service.kill)
            service.start()
        _wait_for_standbys(primary, 1)
        yield ReplicatedPostgreSql(primary, standby)


def _wait_for_standbys(primary: Service, expected: int) -> None:
    count = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"
    if not holds(lambda: int(_query(primary, count)) == expected, _LIMIT):
        raise ServiceError(f"expected {expected} synchronous standbys within {_LIMIT}", primary.log)


def _query(service: Service, statement: str) -> str:
    command = [
        program.path("psql"),
        *_connection_options(service.server.ports[0]),
        "--no-psqlrc",
        "--tuples-only",
        f"--command={statement}",
    ]
    return subprocess.check_output(command, text=True).strip()


def _connection_options(port: Port) -> list[str]:
    return [f"--host={HOST}", f"--port={port.number}", "--username=postgres"]
