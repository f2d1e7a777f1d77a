"""Runs a slice of the tests on the oldest and the newest version of each server: ``make versions``.

    python -m tests.tooling.versions [PART ...]

A part is a server, such as ``mysql``, or one of its versions, such as ``mysql-8.0.21``. The servers
run one at a time, on free ports and in temporary folders.
"""

import argparse
import importlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree as ET

import redis
import sqlalchemy as sa

from tests.services import conda, mariadb_release
from tests.services.command_line import print_error
from tests.services.disposable import disposable
from tests.services.error import ServiceError
from tests.tooling.on_mysql import in_memory
from tests.tooling.suites import WITHOUT_CA_BUNDLE

# The oldest and the newest supported versions that conda-forge or a stable Debian release offers.
# The Stability page, docs/reference/compatibility.md, lists what they resolved to.
VERSIONS = {
    "postgresql": ("12.2", "18"),
    "mysql": ("8.0.21", "9.6"),
    "mariadb": ("10.11", "11.8"),
    "sqlite": ("3.35.2", "3.54"),
    "redis": ("6.2.5", "8.8"),
}
_DEBIAN_RELEASES = {"10.11": "bookworm", "11.8": "trixie"}
_CONDA_PACKAGES = {"postgresql": "postgresql", "redis": "redis-server"}
_DRIVERS = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql"}
_SERVICES = ("postgresql", "mariadb", "redis", "kafka", "rabbitmq", "rocketmq", "pgbouncer")
_DATABASE_TESTS = (
    "tests/contracts/test_outbox_store.py",
    "tests/adapters/sqlalchemy/backends",
    "tests/adapters/sqlalchemy/deliveries/test_failures.py",
    "tests/adapters/sqlalchemy/deliveries/test_store.py",
    "tests/adapters/sqlalchemy/sagas",
    "tests/adapters/sqlalchemy/timers",
)
# The other runs use Redis 7.0, which lacks WAITAOF. Some other tests in that file need Redis 7.
_SYNCED_TESTS = (
    "test_synced_durability_requires_waitaof_and_survives_power_loss",
    "test_a_demoted_master_is_only_unavailable_for_synced_durability",
)
_REDIS_TESTS = (
    "tests/adapters/redis/test_consumer.py",
    "tests/adapters/redis/test_dead_letter_queue.py",
    "tests/adapters/redis/test_diagnosis.py",
    *(f"tests/adapters/redis/test_durability.py::{name}" for name in _SYNCED_TESTS),
    "tests/adapters/redis/test_lag.py",
    "tests/adapters/redis/test_positions.py",
    "tests/adapters/redis/test_producer.py",
    "tests/adapters/redis/test_reader.py",
    "tests/adapters/redis/test_trimming.py",
)


def main(arguments: Sequence[str]) -> int:
    """Return 0 if every selected version started and passed its tests, and 1 otherwise."""
    parser = argparse.ArgumentParser(prog="python -m tests.tooling.versions")
    parser.add_argument("parts", nargs="*", metavar="PART")
    parts = parser.parse_args(arguments).parts or list(VERSIONS)
    runs = {
        f"{server}-{version}": (server, version)
        for server, versions in VERSIONS.items()
        for version in versions
    }
    known = [*VERSIONS, *runs]
    if unknown := set(parts) - set(known):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}; expected {', '.join(known)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the server is stopped
    results = [
        _run(server, version)
        for name, (server, version) in runs.items()
        if name in parts or server in parts
    ]
    for title, has_passed in results:
        print(f"{title}: {'passed' if has_passed else 'FAILED'}")
    return 0 if all(has_passed for _, has_passed in results) else 1


def _run(server: str, version: str) -> tuple[str, bool]:
    """Return the server's name with the version that it reports, and whether it passed."""
    with (
        tempfile.TemporaryDirectory(prefix="versions-") as programs,
        tempfile.TemporaryDirectory(prefix="versions-", dir=in_memory()) as data,
    ):
        Path(programs).chmod(0o755)  # PostgreSQL runs as another user
        try:
            variables = _install(server, version, Path(programs))
            # Through the environment, the tests' disposable servers get this version too.
            with mock.patch.dict(os.environ, variables), _running(server, Path(data)) as reported:
                _check_version(reported, version)
                print(f"Testing on {server} {reported}", flush=True)
                return f"{server} {reported}", _test(server)
        except ServiceError as error:
            print_error(server, error)
            return f"{server} {version} (did not start)", False


def _install(server: str, version: str, folder: Path) -> Mapping[str, str]:
    """Return the environment variables that select the installed version."""
    prefix = folder / server
    log = folder / "log"
    if server == "mysql":  # it installs itself
        return {"PRAGMATIC_DDD_MYSQL_VERSION": version}
    if server == "sqlite":
        package = "sqlite" if version.startswith("3.35") else "libsqlite"  # split off in 3.39
        conda.install(f"{package}={version}", prefix, log=log)
        # Python's module needs sqlite3_serialize and sqlite3_deserialize to load, and 3.35 lacks
        # them. The system's library comes second, so it supplies only what the first lacks.
        return {"LD_PRELOAD": f"{prefix / 'lib' / 'libsqlite3.so.0'} {_system_sqlite()}"}
    if server == "mariadb":
        mariadb_release.unpack_mariadb(_DEBIAN_RELEASES[version], prefix, log=log)
    else:
        conda.install(f"{_CONDA_PACKAGES[server]}={version}", prefix, log=log)
    return {"PRAGMATIC_DDD_PROGRAMS": str(prefix / "bin")}


def _system_sqlite() -> str:
    """Return the path of the library that this Python has loaded."""
    importlib.import_module("sqlite3")
    found = re.search(r"/\S*/libsqlite3\.so\S*", Path("/proc/self/maps").read_text())
    if found is None:
        raise ServiceError(f"{sys.executable} has SQLite built in; use your distribution's Python")
    return found[0]


@contextmanager
def _running(server: str, folder: Path) -> Iterator[str]:
    """Start the server, point the tests to it, and yield the version that it reports."""
    if server == "sqlite":
        yield _sqlite_version()
        return
    with disposable(server, folder) as service:
        url = service.url
        if server in _DRIVERS:
            url = f"{_DRIVERS[server]}://{url.partition('://')[2]}"
        variable = f"PRAGMATIC_DDD_{_service_of(server).upper()}_URL"
        with mock.patch.dict(os.environ, {variable: url}):
            yield _redis_version(url) if server == "redis" else _database_version(url)


def _sqlite_version() -> str:
    """Ask a new process, because this one has loaded the system's library."""
    command = [sys.executable, "-c", "import sqlite3; print(sqlite3.sqlite_version)"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise ServiceError(f"{sys.executable} cannot load this SQLite: {result.stderr}")
    return result.stdout.strip()


def _redis_version(url: str) -> str:
    with redis.Redis.from_url(url) as client:
        return client.info("server")["redis_version"]


def _database_version(url: str) -> str:
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
        numbers = connection.dialect.server_version_info
    return ".".join(map(str, numbers[:3]))


def _check_version(reported: str, expected: str) -> None:
    """A program or library that is missing would otherwise be replaced by the system's."""
    if not f"{reported}.".startswith(f"{expected}."):
        raise ServiceError(f"expected version {expected}, got {reported}")


def _test(server: str) -> bool:
    """Run the tests that need only this server. They fail if it does not respond."""
    service = _service_of(server)
    keywords = [f"not needs_{other}" for other in _SERVICES if other != service]
    if server != "sqlite":
        keywords.append(f"needs_{service}")
    # Many PostgreSQL variants are marked as slow only because CI runs them on MariaDB.
    markers = "" if server == "postgresql" else "not slow"
    files = _REDIS_TESTS if server == "redis" else _DATABASE_TESTS
    return passes(["-k", " and ".join(keywords), "-m", markers, *files])


def passes(arguments: Sequence[str]) -> bool:
    """Run pytest. Its exit code is not enough, because that is also 0 if it skips every test."""
    variables = os.environ | WITHOUT_CA_BUNDLE | {"PRAGMATIC_DDD_SERVICES": "required"}
    with tempfile.TemporaryDirectory(prefix="versions-") as folder:
        report = Path(folder) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-q", f"--junit-xml={report}", *arguments]
        if subprocess.run(command, env=variables, check=False).returncode:
            return False
        cases = list(ET.parse(report).iter("testcase"))
    skipped = sum(case.find("skipped") is not None for case in cases)
    passed = len(cases) - skipped
    if passed <= skipped:
        print(f"expected most tests to pass, got {passed} passed and {skipped} skipped", flush=True)
    return passed > skipped


def _service_of(server: str) -> str:
    """MySQL runs the tests of MariaDB."""
    return "mariadb" if server == "mysql" else server


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
