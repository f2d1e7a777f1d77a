"""MySQL with the user and the database that MariaDB has. From conda-forge: Debian has none."""

import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.services import conda
from tests.services.folder import STATE, TEMPORARY, exclusive, make_whole
from tests.services.mariadb import SET_UP, as_root, greets
from tests.services.port import HOST, Port
from tests.services.process import run


class MySql:
    """One server, of the version in ``PRAGMATIC_DDD_MYSQL_VERSION``; commits are not synced.

    MySQL writes a row-based binary log by default, so this server also supports CDC.
    """

    name = "mysql"
    stop_signal = signal.SIGTERM
    ports_in_a_row = 1

    def __init__(self, folder: Path, port: Port) -> None:
        self.folder = folder
        self._port = port
        self._version = os.environ.get("PRAGMATIC_DDD_MYSQL_VERSION") or "8.4"
        self._programs = STATE / "mysql-programs" / self._version

    @property
    def url(self) -> str:
        return f"mysql+pymysql://test:test@{self._port.address}/test?charset=utf8mb4"

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return {}

    def prepare(self) -> None:
        with exclusive(self._programs.parent):
            make_whole(self._programs, self._install)
        make_whole(self.folder / "data", self._create)
        (self.folder / "set_up.sql").write_text(SET_UP)

    def command(self) -> Sequence[str]:
        return [
            *self._mysqld(self.folder / "data"),
            f"--tmpdir={self.folder / TEMPORARY}",
            f"--bind-address={HOST}",
            f"--port={self._port.number}",
            "--socket=mysql.sock",
            "--loose-mysqlx=OFF",  # a second protocol, on every interface
            "--sync-binlog=0",
            "--innodb-flush-log-at-trx-commit=2",
            f"--init-file={self.folder / 'set_up.sql'}",
        ]

    def environment(self) -> Mapping[str, str]:
        return {}

    def answers(self) -> bool:
        return greets(self._port)

    def clean_up(self) -> None:
        return

    def _install(self, programs: Path) -> None:
        conda.install(f"mysql-server={self._version}", programs / "mysql", log=self.folder / "log")

    def _create(self, data: Path) -> None:
        run([*self._mysqld(data), "--initialize-insecure"], log=self.folder / "log")

    def _mysqld(self, data: Path) -> list[str]:
        base = self._programs / "mysql"
        places = [f"--basedir={base}", f"--datadir={data}"]
        return [str(base / "bin" / "mysqld"), "--no-defaults", *places, *as_root()]
