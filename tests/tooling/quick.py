"""Decides which tests run in ``make test``: all of the core, and the first of every other file.

Most other files build an application for each test, which costs many times as much as a test of
the core. Their first test checks the wiring, and ``make test-extended`` runs the rest.
"""

from collections.abc import Iterable, Iterator

import pytest

# Prefixes of paths, so `test_writer` includes `test_writer_binds.py`.
CORE = (
    "tests/unit/",
    "tests/contracts/",
    "tests/adapters/kafka/",
    "tests/adapters/local/",
    "tests/adapters/orjson/",
    "tests/adapters/punq/",
    "tests/adapters/rabbitmq/",
    "tests/adapters/redis/",
    "tests/adapters/rocketmq/",
    "tests/adapters/sqlalchemy/session/commit/test_hooks",
    "tests/adapters/sqlalchemy/session/commit/test_writer",
    "tests/adapters/sqlalchemy/session/consistency/test_versioning",
    "tests/adapters/sqlalchemy/session/state/test_copies",
    "tests/adapters/sqlalchemy/session/state/test_savepoints",
    "tests/adapters/sqlalchemy/session/tracking/test_tracking",
    "tests/adapters/sqlalchemy/store/",
    "tests/adapters/sqlalchemy/test_commit_outcomes",
    "tests/adapters/sqlalchemy/test_repository",
    "tests/adapters/sqlalchemy/test_transactions",
    "tests/adapters/sqlalchemy/test_unit_of_work",
)
_EXCLUDING_MARKERS = ("extended", "service", "slow")


def quick_tests(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the quick tests. The choice in one file does not depend on the other files."""
    represented_files = set()
    for item in items:
        if any(item.get_closest_marker(name) for name in _EXCLUDING_MARKERS):
            continue
        if item.nodeid.startswith(CORE) or item.path not in represented_files:
            represented_files.add(item.path)
            yield item
