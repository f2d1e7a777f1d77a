"""The list of guards matches the code. `make guards` runs the mutations."""

import ast
import re

import pytest

from tests.acceptance.guards.guard import LIST, PROMISES, ROOT, Guard

GUARDS = Guard.all()
README = ROOT / "tests" / "acceptance" / "README.md"


def test_every_guarantee_has_a_guard() -> None:
    assert {guard.promise for guard in GUARDS} == set(PROMISES)


@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: f"{guard.promise} {guard.guard}")
def test_each_guard_occurs_exactly_once_in_the_code(guard: Guard) -> None:
    assert guard.occurrences() == 1, f"{LIST.name} does not match {guard.file}: {guard.text!r}"


@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: f"{guard.promise} {guard.guard}")
def test_the_code_still_parses_without_a_guard(guard: Guard) -> None:
    assert ast.parse(guard.taken_out(ROOT)).body


def test_the_readme_defines_every_label() -> None:
    assert tuple(re.findall(r"^\| (G\d+): ", README.read_text(), re.MULTILINE)) == PROMISES


def test_the_readme_lists_every_guard_and_no_other() -> None:
    section = README.read_text().partition("\n## Guards\n")[2]
    rows = [line for line in section.splitlines() if line.startswith("| G")]
    assert rows == [guard.row for guard in GUARDS]
