"""``make test`` runs all tests of the core, and one of every other file."""

import subprocess
import sys

import pytest

from tests.support.script import ROOT, child_environment
from tests.tooling.quick import CORE

_MARKED_TESTS = """\
from pytest import mark
@mark.service("postgresql")
def test_server(): ...
@mark.extended
def test_costly(): ...
@mark.slow
def test_long(): ...
def test_first(): ...
def test_second(): ...
"""


def test_every_prefix_of_the_core_names_existing_tests():
    """Otherwise moving a file would silently take its tests out of ``make test``."""
    files = [str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")]

    assert [prefix for prefix in CORE if not any(file.startswith(prefix) for file in files)] == []


@pytest.mark.extended
def test_outside_the_core_only_the_first_unmarked_test_of_a_file_is_quick(tmp_path):
    for name in ("app/test_a.py", "app/test_b.py", "unit/test_c.py"):
        file = tmp_path / "tests" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(_MARKED_TESTS)

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-m", "quick", "--co", "-q"],
        cwd=tmp_path,
        env=child_environment(),
        capture_output=True,
        text=True,
        check=True,
    )

    assert [line for line in done.stdout.splitlines() if "::test_" in line] == [
        "tests/app/test_a.py::test_first",
        "tests/app/test_b.py::test_first",
        "tests/unit/test_c.py::test_first",
        "tests/unit/test_c.py::test_second",
    ]
