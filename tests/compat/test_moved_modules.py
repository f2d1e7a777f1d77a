"""A released module name resolves to the module that replaced it."""

import pytest

from tests.support.script import run_program

_PROGRAMS = "tests.compat.programs.moved_modules"


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(
            f"{_PROGRAMS}:read_an_attribute",
            id="attribute of the package",
        ),
        pytest.param(
            f"{_PROGRAMS}:import_a_function",
            id="function named like its old module",
        ),
        pytest.param(
            f"{_PROGRAMS}:load_on_first_use",
            id="loaded on first use",
        ),
        pytest.param(
            f"{_PROGRAMS}:unpickle",
            id="pickle",
        ),
    ],
)
@pytest.mark.extended
def test_an_old_module_name_works_in_a_new_process(program):
    result = run_program(program, warnings="error")

    assert (result.returncode, result.stderr) == (0, "")
