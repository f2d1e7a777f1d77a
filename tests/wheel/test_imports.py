"""What an import loads. Only the library's modules count, so the Python version is irrelevant."""

import re

import pytest

from tests.support.script import ROOT, needs_fork, run_program

_PROGRAMS = "tests.wheel.programs.imports"


@pytest.fixture(scope="module")
def released_modules():
    snapshots = ROOT.glob("tests/compat/released/*/public_api.txt")
    text = "".join(snapshot.read_text() for snapshot in snapshots)
    return sorted(set(re.findall(r"(pragmatic_ddd_(?:app|sqlalchemy)\.[\w.]+):", text)))


def test_a_model_module_loads_the_listeners_and_little_else():
    done = run_program(f"{_PROGRAMS}:import_for_models")

    assert done.returncode == 0, done.stderr


def test_creating_an_application_loads_what_its_commits_and_handlers_need(tmp_path):
    done = run_program(f"{_PROGRAMS}:handle_a_job_and_an_event", f"sqlite:///{tmp_path}/shop.db")

    assert done.returncode == 0, done.stderr


def test_a_frozen_application_imports_every_name_at_once():
    done = run_program(f"{_PROGRAMS}:import_without_sources")

    assert done.returncode == 0, done.stderr


def test_a_program_that_can_use_freezegun_imports_every_name_at_once(tmp_path):
    (tmp_path / "freezegun.py").touch()

    done = run_program(f"{_PROGRAMS}:import_beside_freezegun", str(tmp_path))

    assert done.returncode == 0, done.stderr


def test_the_released_modules_are_attributes_of_their_packages(released_modules):
    done = run_program(f"{_PROGRAMS}:read_as_attributes", released_modules)

    assert done.returncode == 0, done.stderr


@needs_fork
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_each_released_module_can_be_imported_first(released_modules):
    done = run_program(f"{_PROGRAMS}:import_each_first", released_modules, timeout_seconds=600)

    assert done.returncode == 0, done.stderr
