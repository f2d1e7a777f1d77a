"""Runs the tests of MariaDB on a MySQL of their own: the two differ more than they seem to.

    python -m tests.on_mysql [ARGUMENT OF PYTEST ...]       a -k takes the place of -k needs_mariadb

The server is gone afterwards, with what it has stored.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.services.command_line import complain
from tests.services.disposable import disposable
from tests.services.error import ServiceError

_MEMORY = Path("/dev/shm")  # for a temporary folder in it
_ROOM_BYTES = 4 * 2**30


def main(arguments: Sequence[str]) -> int:
    """Return pytest's exit code, or 1 where there is no MySQL to be had."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the server is ended then, too
    with tempfile.TemporaryDirectory(prefix="mysql-", dir=_in_memory()) as folder:
        try:
            with disposable("mysql", Path(folder)) as mysql:
                return _test(mysql.url, arguments)
        except ServiceError as error:
            complain("mysql", error)
            return 1


def _in_memory() -> Path | None:
    """Return a folder that is on no disk: for each table that a test makes, MySQL waits for it."""
    has_room = _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free >= _ROOM_BYTES
    return _MEMORY if has_room else None


def _test(url: str, arguments: Sequence[str]) -> int:
    variables = {"PRAGMATIC_DDD_MARIADB_URL": url, "PRAGMATIC_DDD_SERVICES": "mariadb"}
    command = [sys.executable, "-m", "pytest", "-k", "needs_mariadb", *arguments]
    return subprocess.run(command, env=os.environ | variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
