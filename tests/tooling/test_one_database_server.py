"""CI runs an application test on MariaDB instead of PostgreSQL, but never on neither."""

import re
import subprocess
import sys

import pytest

from tests.support.script import ROOT, child_environment
from tests.tooling.redundant_variants import (
    APPLICATION_TESTS,
    DATABASE_SPECIFIC_TESTS,
    is_covered_on_mariadb,
)

_APPLICATION_TEST = "tests/adapters/app/test_jobs.py::test_a"
# A guard cites the name of the last test.
_TESTS_ON_EVERY_DATABASE = """\
from pytest import mark, param
@mark.parametrize("database", ["sqlite", "postgresql", "mariadb"])
def test_plain(database): ...
@mark.parametrize("database", ["sqlite", "postgresql", param("mariadb", marks=mark.slow)])
def test_slow_on_mariadb(database): ...
@mark.parametrize("database", ["sqlite", "postgresql", "mariadb"])
def test_a_claim_lasts_as_long_as_its_lease(database): ...
"""


@pytest.mark.parametrize("parameters", ["{}", "{}-True", "watermark-{}"])
def test_only_the_postgresql_variant_of_an_application_test_is_covered(parameters):
    on_sqlite = f"{_APPLICATION_TEST}[{parameters.format('sqlite')}]"
    on_postgresql = f"{_APPLICATION_TEST}[{parameters.format('postgresql')}]"
    on_mariadb = f"{_APPLICATION_TEST}[{parameters.format('mariadb')}]"
    in_ci = {on_sqlite, on_postgresql, on_mariadb}

    covered = [node_id for node_id in in_ci if is_covered_on_mariadb(node_id, in_ci)]

    assert covered == [on_postgresql]


@pytest.mark.parametrize(
    ("parameters", "other_parameters"),
    [
        ("postgresql", "sqlite"),
        ("postgresql-True", "mariadb-False"),
        ("postgresql+asyncpg", "mysql+asyncmy"),
    ],
)
def test_a_variant_is_not_covered_without_the_same_variant_on_mariadb(parameters, other_parameters):
    on_postgresql = f"{_APPLICATION_TEST}[{parameters}]"
    in_ci = {on_postgresql, f"{_APPLICATION_TEST}[{other_parameters}]"}

    assert not is_covered_on_mariadb(on_postgresql, in_ci)


@pytest.mark.parametrize(
    "test",
    [
        "tests/contracts/test_inbox.py::TestInbox::test_a",
        "tests/adapters/sqlalchemy/store/test_claims.py::test_a",
        "tests/adapters/sqlalchemy/deliveries/test_store.py::test_a",
        "tests/adapters/sqlalchemy/connections/test_pool.py::test_a",
        "tests/adapters/sqlalchemy/query_plans/test_statement_budgets.py::test_a",
        "tests/adapters/app/runtime/test_copying.py::test_a",
        "tests/adapters/app/test_call_budgets.py::test_a",
        "tests/adapters/app/test_jobs.py::test_an_async_handler",
    ],
)
def test_a_test_that_depends_on_the_database_keeps_both_servers(test):
    on_postgresql = f"{test}[postgresql]"
    in_ci = {on_postgresql, f"{test}[mariadb]"}

    assert not is_covered_on_mariadb(on_postgresql, in_ci)


def test_every_path_of_the_rule_names_existing_tests():
    """Otherwise renaming a file would silently change the databases on which CI runs it."""
    tests = ROOT / "tests"
    files = [str(path.relative_to(tests)) for path in tests.rglob("test_*.py")]
    paths = [
        path
        for pattern in APPLICATION_TESTS + DATABASE_SPECIFIC_TESTS
        for path in _expand_alternatives(pattern)
    ]

    assert [path for path in paths if not any(file.startswith(path) for file in files)] == []


def _expand_alternatives(pattern):
    """Turn ``test_(a|b).py`` into ``test_a.py`` and ``test_b.py``."""
    group = re.fullmatch(r"(.*)\((.*)\)(.*)", pattern)
    if group is None:
        return [pattern]
    prefix, alternatives, suffix = group.groups()
    return [f"{prefix}{alternative}{suffix}" for alternative in alternatives.split("|")]


@pytest.mark.extended
def test_collection_keeps_postgresql_if_the_test_is_cited_or_deferred_on_mariadb(tmp_path):
    folder = tmp_path / "tests" / "adapters" / "app"
    folder.mkdir(parents=True)
    # VARIANTS defers the MariaDB variants of the second file.
    for name in ("test_a.py", "test_many_subscribers.py"):
        (folder / name).write_text(_TESTS_ON_EVERY_DATABASE)

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-m", "slow", "--co", "-q"],
        cwd=tmp_path,
        env=child_environment(),
        capture_output=True,
        text=True,
        check=True,
    )

    assert [line for line in done.stdout.splitlines() if "::test_" in line] == [
        "tests/adapters/app/test_a.py::test_plain[postgresql]",
        "tests/adapters/app/test_a.py::test_slow_on_mariadb[mariadb]",
        "tests/adapters/app/test_many_subscribers.py::test_plain[mariadb]",
        "tests/adapters/app/test_many_subscribers.py::test_slow_on_mariadb[mariadb]",
    ]
