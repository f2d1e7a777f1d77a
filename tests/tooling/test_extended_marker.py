"""A test that starts an interpreter cannot stay in ``make test`` unnoticed."""

import re
import subprocess
import sys

import pytest

from tests.support.script import child_environment

_TESTS = """\
import multiprocessing, subprocess, sys
import pytest

@pytest.fixture(scope="module")
def started():
    subprocess.run([sys.executable, "-V"])

def test_direct():
    subprocess.run([sys.executable, "-V"])

def test_in_a_shell():
    subprocess.run(f"true; {sys.executable} -V", shell=True)

def test_in_a_fixture(started): ...

def test_spawned():
    multiprocessing.get_context("spawn").Process(target=print).start()

def test_another_program():
    subprocess.run(["true"])

@pytest.mark.extended
def test_marked():
    subprocess.run([sys.executable, "-V"])
"""


@pytest.mark.extended
def test_starting_an_interpreter_requires_the_marker(tmp_path):
    (tmp_path / "test_a.py").write_text(_TESTS)

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-rA"],
        cwd=tmp_path,
        env=child_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", COLUMNS="200"),
        capture_output=True,
        text=True,
        check=False,
    )

    passed = re.findall(r"PASSED test_a.py::(\w+)", done.stdout)
    rejected = re.findall(r"test_a.py::(\w+) - Failed: add @pytest.mark.extended", done.stdout)
    assert passed == ["test_another_program", "test_marked"], done.stdout
    assert set(rejected) == {"test_direct", "test_in_a_shell", "test_in_a_fixture", "test_spawned"}
