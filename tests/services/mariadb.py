"""MariaDB with a user ``test``, its password ``test`` and a database ``test``."""

import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.services import program
from tests.services.folder import FSYNC, STATE, TEMPORARY, make_whole
from tests.services.port import HOST, Port
from tests.services.process import run

SET_UP = """\
CREATE DATABASE IF NOT EXISTS test;
CREATE USER IF NOT EXISTS test@'%' IDENTIFIED BY 'test';
GRANT ALL ON *.* TO test@'%';
"""
_PROTOCOL_VERSION = b"\x0a"


class MariaDb:
    """One server with the defaults it was built with, character set included."""

    name = "mariadb"
    stop_signal = signal.SIGTERM
    ports_in_a_row = 1
    default_port = 33069

    def __init__(self, folder: Path | None = None, port: Port | None = None) -> None:
        self._port = port or Port.of(self.name, self.default_port)
        self.folder = folder or STATE / self.name
        self._data = self.folder / "data"
        self._set_up = self.folder / "set_up.sql"

    @property
    def url(self) -> str:
        return f"mysql://test:test@{self._port.address}/test"

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return {"mariadbd": "mariadb-server", "mariadb-install-db": "mariadb-server"}

    def prepare(self) -> None:
        make_whole(self._data, self._create)
        self._set_up.write_text(SET_UP)

    def command(self) -> Sequence[str]:
        return [
            program.path("mariadbd"),
            "--no-defaults",
            f"--datadir={self._data}",
            # Not shared: at startup, a server deletes all temporary tables in this folder.
            f"--tmpdir={self.folder / TEMPORARY}",
            f"--bind-address={HOST}",
            f"--port={self._port.number}",
            "--socket=mariadb.sock",  # relative to the data folder, to keep the path short
            "--skip-name-resolve",
            f"--init-file={self._set_up}",
            *([] if FSYNC else ["--debug-no-sync", "--innodb-flush-log-at-trx-commit=2"]),
            *as_root(),
        ]

    def environment(self) -> Mapping[str, str]:
        return {}

    def answers(self) -> bool:
        return greets(self._port)

    def clean_up(self) -> None:
        return

    def _create(self, data: Path) -> None:
        options = ["--skip-test-db", "--auth-root-authentication-method=normal"]
        run(
            [
                program.path("mariadb-install-db"),
                "--no-defaults",
                f"--datadir={data}",
                f"--tmpdir={self.folder / TEMPORARY}",
                *options,
                *as_root(),
            ],
            log=self.folder / "log",
        )


class MariaDbForCdc(MariaDb):
    """A server that writes a row-based binary log."""

    name = "mariadb-cdc"
    default_port = 23069

    def command(self) -> Sequence[str]:
        return [*super().command(), "--log-bin=binlog", "--binlog-format=ROW", "--server-id=1"]


def greets(port: Port) -> bool:
    """Return whether MariaDB or MySQL sends its handshake on the port."""
    return port.greeting(5)[4:] == _PROTOCOL_VERSION


def as_root() -> list[str]:
    """Return the option that the server needs to run as root."""
    return ["--user=root"] if os.geteuid() == 0 else []
