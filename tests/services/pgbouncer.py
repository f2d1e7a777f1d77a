"""PgBouncer in transaction mode, in front of a PostgreSQL server."""

import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.services import program
from tests.services.port import HOST, Port


class PgBouncer:
    """Gives all clients of a database one server connection, so they see each other's leftovers.

    Args:
        folder: The folder for its configuration and log.
        port: Where it listens.
        server: Host and port of PostgreSQL.
        user: The PostgreSQL user.
        password: That user's password. Clients need none.
    """

    name = "pgbouncer"
    stop_signal = signal.SIGTERM
    ports_in_a_row = 1

    def __init__(
        self, folder: Path, port: Port, *, server: tuple[str, int], user: str, password: str = ""
    ) -> None:
        self.folder = folder
        self._port = port
        self._server = server
        self._user = user
        self._password = password
        self._configuration = folder / "pgbouncer.ini"

    @property
    def url(self) -> str:
        return f"postgresql://{self._user}@{self._port.address}/postgres"

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return {"pgbouncer": "pgbouncer"}

    def prepare(self) -> None:
        host, port = self._server
        login = f"user={self._user}" + (f" password={self._password}" if self._password else "")
        lines = [
            "[databases]",
            f"* = host={host} port={port} {login}",
            "[pgbouncer]",
            f"listen_addr = {HOST}",
            f"listen_port = {self._port.number}",
            "unix_socket_dir =",
            "auth_type = any",
            "pool_mode = transaction",
            "default_pool_size = 1",
        ]
        self._configuration.write_text("\n".join(lines) + "\n")

    def command(self) -> Sequence[str]:
        # It refuses to run as root, and changes the user after reading its configuration.
        user = ["--user=nobody"] if os.geteuid() == 0 else []
        return [program.path("pgbouncer"), *user, str(self._configuration)]

    def environment(self) -> Mapping[str, str]:
        return {}

    def answers(self) -> bool:
        return self._port.accepts()

    def clean_up(self) -> None:
        return
