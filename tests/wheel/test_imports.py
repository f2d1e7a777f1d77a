"""What an import loads. Only the library's modules count, so the Python version is irrelevant."""

import compileall
import importlib
import shutil

import pytest

from tests.support.script import ROOT, needs_fork, run_program

_PROGRAMS = "tests.wheel.programs.imports"


@pytest.fixture(scope="module")
def public_modules():
    """The modules that export or define a public name of the packages with deferred exports."""
    submodules = ("column_types", "errors", "migrations", "operations")
    modules = {"pragmatic_ddd_app", "pragmatic_ddd_sqlalchemy"}
    modules.update(f"pragmatic_ddd_sqlalchemy.{name}" for name in submodules)
    for exporter in map(importlib.import_module, list(modules)):
        modules.update(
            getattr(getattr(exporter, name), "__module__", "") for name in exporter.__all__
        )
    packages = ("pragmatic_ddd_app.", "pragmatic_ddd_sqlalchemy.")
    return sorted(module for module in modules if module.startswith(packages))


def test_a_model_module_loads_the_listeners_and_little_else():
    done = run_program(f"{_PROGRAMS}:import_for_models")

    assert done.returncode == 0, done.stderr


def test_creating_an_application_loads_what_its_commits_and_handlers_need(tmp_path):
    done = run_program(f"{_PROGRAMS}:handle_a_job_and_an_event", f"sqlite:///{tmp_path}/shop.db")

    assert done.returncode == 0, done.stderr


def test_a_frozen_application_gets_every_name_without_the_sources(tmp_path):
    package = tmp_path / "pragmatic_ddd_app"
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "adapters" / package.name, package, ignore=ignored)
    assert compileall.compile_dir(package, quiet=1, legacy=True)
    for source in package.rglob("*.py"):
        source.unlink()

    done = run_program(f"{_PROGRAMS}:import_without_sources", str(tmp_path))

    assert done.returncode == 0, done.stderr


def test_a_program_that_can_use_freezegun_imports_every_name_at_once(tmp_path):
    (tmp_path / "freezegun.py").touch()

    done = run_program(f"{_PROGRAMS}:import_beside_freezegun", str(tmp_path))

    assert done.returncode == 0, done.stderr


def test_an_attribute_does_not_import_a_submodule():
    done = run_program(f"{_PROGRAMS}:read_a_submodule_as_an_attribute")

    assert done.returncode == 0, done.stderr


@needs_fork
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_each_public_module_can_be_imported_first(public_modules):
    done = run_program(f"{_PROGRAMS}:import_each_first", public_modules, timeout_seconds=600)

    assert done.returncode == 0, done.stderr
