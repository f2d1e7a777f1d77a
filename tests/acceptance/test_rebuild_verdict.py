"""The rebuild part detects each kind of violation when a bug is patched into the library."""

import json

import pytest

from tests.acceptance.faults.rebuild.processes import FAILPOINTS
from tests.acceptance.faults.rules import broken_rules
from tests.support.script import run_program

_PROGRAMS = "tests.acceptance.programs.rebuild_verdict"


@pytest.mark.parametrize("point", FAILPOINTS)
def test_the_library_has_the_function_of_a_failpoint(point) -> None:
    assert hasattr(*FAILPOINTS[point])


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("bug", "violations"),
    [
        pytest.param(f"{_PROGRAMS}:load_one_batch", ["missing"], id="one-batch"),
        pytest.param(f"{_PROGRAMS}:keep_rows", ["applied_twice", "phantoms"], id="keeps-rows"),
        pytest.param(f"{_PROGRAMS}:load_oldest_first", ["overtaken"], id="oldest-first"),
    ],
)
def test_a_run_detects_a_bug_in_the_library(bug, violations, tmp_path) -> None:
    result = run_program(bug, tmp_path, timeout_seconds=280)

    assert result.returncode == 1
    broken = {rule.split()[0] for rule in broken_rules(json.loads(result.stdout))}
    assert broken.issuperset(violations), result.stdout
