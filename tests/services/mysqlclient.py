"""Installs the Debian packages that pip needs to compile mysqlclient, which has no Linux wheel.

Run it with the interpreter that will get the driver: python -m tests.services.mysqlclient.
"""

import sys
import sysconfig
from pathlib import Path

from tests.services import debian
from tests.services.command_line import print_error
from tests.services.error import ServiceError


def main() -> int:
    needs = {"gcc": "gcc", "mariadb_config": "libmariadb-dev", "pkg-config": "pkg-config"}
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        # With its path, because pyenv has a program of the same name.
        needs["/usr/bin/python3-config"] = "python3-dev"
    try:
        debian.install([needs])
    except ServiceError as error:
        print_error("mysqlclient", error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
