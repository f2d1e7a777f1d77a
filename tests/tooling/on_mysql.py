"""Runs the MariaDB tests on a disposable MySQL server.

    python -m tests.tooling.on_mysql [PYTEST ARGUMENT ...]

A ``-k`` argument replaces the default, ``-k needs_mariadb``. The slow tests are included, unless
a ``-m`` argument excludes them.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.services.command_line import print_error
from tests.services.disposable import disposable
from tests.services.error import ServiceError
from tests.tooling.suites import WITHOUT_CA_BUNDLE

_MEMORY = Path("/dev/shm")
_MIN_FREE_BYTES = 4 * 2**30


def main(arguments: Sequence[str]) -> int:
    """Return pytest's exit code, or 1 if MySQL cannot be started."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the server is stopped
    with tempfile.TemporaryDirectory(prefix="mysql-", dir=in_memory()) as folder:
        try:
            with disposable("mysql", Path(folder)) as mysql:
                return _test(mysql.url, arguments)
        except ServiceError as error:
            print_error("mysql", error)
            return 1


def in_memory() -> Path | None:
    """Return a RAM-backed folder if possible: MySQL syncs to disk for every CREATE TABLE."""
    has_space = _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free >= _MIN_FREE_BYTES
    return _MEMORY if has_space else None


def _test(url: str, arguments: Sequence[str]) -> int:
    variables = {"PRAGMATIC_DDD_MARIADB_URL": url, "PRAGMATIC_DDD_SERVICES": "mariadb"}
    if "not slow" in arguments:
        variables |= WITHOUT_CA_BUNDLE
    command = [sys.executable, "-m", "pytest", "-k", "needs_mariadb", "-m", "", *arguments]
    return subprocess.run(command, env=os.environ | variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
