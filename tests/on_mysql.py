"""Runs the tests of MariaDB on a MySQL of their own: the two differ more than they seem to.

    python -m tests.on_mysql [ARGUMENT OF PYTEST ...]

The server is gone afterwards, with what it has stored.
"""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.services.command_line import complain
from tests.services.disposable import disposable
from tests.services.error import ServiceError


def main(arguments: Sequence[str]) -> int:
    """Return pytest's exit code, or 1 where there is no MySQL to be had."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the server is ended then, too
    with tempfile.TemporaryDirectory(prefix="mysql-") as folder:
        try:
            with disposable("mysql", Path(folder)) as mysql:
                return _test(mysql.url, arguments)
        except ServiceError as error:
            complain("mysql", error)
            return 1


def _test(url: str, arguments: Sequence[str]) -> int:
    variables = {"PRAGMATIC_DDD_MARIADB_URL": url, "PRAGMATIC_DDD_SERVICES": "mariadb"}
    command = [sys.executable, "-m", "pytest", "-k", "needs_mariadb", *arguments]
    return subprocess.run(command, env=os.environ | variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
