"""A disposable MariaDB primary with a semi-synchronous replica."""

import datetime as dt
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.services import program
from tests.services.error import ServiceError
from tests.services.mariadb import MariaDb, MariaDbForCdc
from tests.services.port import HOST, Port
from tests.services.service import Service
from tests.support.waiting import holds

_LIMIT = dt.timedelta(seconds=60)


class _Primary(MariaDbForCdc):
    def command(self) -> Sequence[str]:
        # The start's own statements would wait for a replica, so the wait is enabled afterwards.
        return [
            *super().command(),
            "--rpl-semi-sync-master-wait-point=AFTER_SYNC",
            "--rpl-semi-sync-master-timeout=4294967295",  # milliseconds: never fall back
        ]


class _Replica(MariaDb):
    def command(self) -> Sequence[str]:
        return [*super().command(), "--server-id=2", "--rpl-semi-sync-slave-enabled=ON"]


@dataclass(frozen=True)
class ReplicatedMariaDb:
    """A running primary, each of whose commits waits for the replica.

    Attributes:
        promoted: The replica's data at the primary's address. It runs after ``fail_over``.
    """

    primary: Service
    replica: Service
    promoted: Service

    @property
    def url(self) -> str:
        """A SQLAlchemy URL that reaches the primary, and later the promoted replica."""
        return self.primary.url.replace("mysql://", "mysql+pymysql://")

    def cut_off(self) -> None:
        """Disconnect the replica, which keeps running. Commits on the primary then hang."""
        _query(self.replica, "STOP SLAVE IO_THREAD")

    def fail_over(self) -> None:
        """Kill the primary, let the replica apply what it has received, and promote it.

        The drivers accept only one address, so the replica restarts on the primary's port. To
        clients, that looks like a virtual IP address that has moved.
        """
        self.primary.kill()
        self.cut_off()
        # A transaction that was received in part was not acknowledged, and is never applied.
        if not holds(self._has_applied_all, _LIMIT):
            raise ServiceError(f"the replica did not catch up within {_LIMIT}", self.replica.log)
        _query(self.replica, "STOP SLAVE; RESET SLAVE ALL")
        self.replica.stop()
        self.promoted.start()

    def _has_applied_all(self) -> bool:
        return "Slave has read all relay log" in _query(self.replica, "SHOW SLAVE STATUS")


@contextmanager
def replicated_mariadb(folder: Path) -> Iterator[ReplicatedMariaDb]:
    """Start both servers on free ports, and kill them on exit."""
    with Port.kept(2) as port, ExitStack() as stack:
        primary = Service(_Primary(folder / "primary", port))
        replica = Service(_Replica(folder / "replica", port.beside(1)))
        promoted = Service(MariaDb(replica.folder, port))
        for service in (primary, replica):
            stack.callback(service.kill)  # the promoted server has the replica's pid file
            service.start()
        source = f"MASTER_HOST='{HOST}', MASTER_PORT={port.number}, MASTER_USER='root'"
        _query(primary, "SET GLOBAL rpl_semi_sync_master_enabled = ON")
        _query(replica, f"CHANGE MASTER TO {source}; START SLAVE")
        replicas = "SHOW STATUS LIKE 'Rpl_semi_sync_master_clients'"
        if not holds(lambda: _query(primary, replicas).split()[1] == "1", _LIMIT):
            raise ServiceError(f"the replica did not connect within {_LIMIT}", replica.log)
        yield ReplicatedMariaDb(primary, replica, promoted)


def _query(service: Service, statements: str) -> str:
    command = [
        program.path("mariadb"),
        "--no-defaults",
        f"--host={HOST}",
        f"--port={service.server.ports[0].number}",
        "--user=root",
        "--skip-column-names",
        f"--execute={statements}",
    ]
    return subprocess.check_output(command, text=True)
