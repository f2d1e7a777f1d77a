"""The check that keeps slow tests and their programs in step with the library."""

import ast

import pytest

from tests.tooling.references import problems_in

_SOURCE = """
import pragmatic_ddd.application.outbox as outbox
from pragmatic_ddd.application.outbox import OutboxRelay
from tests.support import waiting

_PROGRAMS = "tests.tooling.programs.suites"

def test_something(monkeypatch):
    {}
"""


@pytest.mark.parametrize(
    ("statement", "existing"),
    [
        ("import pragmatic_ddd.NAME", "errors"),
        ("from pragmatic_ddd.errors import NAME", "DomainError"),
        ("from tests.support.NAME import holds", "waiting"),
        ("from tests.support.waiting import NAME", "holds"),
        ("waiting.NAME = 1", "_LONGEST_POLL_SECONDS"),
        ("outbox.OutboxRelay.NAME = None", "run_once"),
        ("monkeypatch.setattr(OutboxRelay, 'NAME', None)", "run_once"),
        ("monkeypatch.setattr('pragmatic_ddd.errors.NAME', None)", "DomainError"),
        ("run_program('tests.tooling.programs.suites:NAME')", "run_commands"),
        ("run_program(f'{_PROGRAMS}:NAME')", "run_commands"),
    ],
)
def test_a_missing_name_is_reported_with_its_line(statement, existing):
    def problems(name):
        return problems_in(ast.parse(_SOURCE.format(statement.replace("NAME", name))))

    ((line, problem),) = problems("renamed")

    assert line == 9
    assert ".renamed" in problem
    assert problems(existing) == []


def test_a_variable_that_hides_an_import_is_not_followed():
    tree = ast.parse(_SOURCE.format("waiting = []; waiting.append(1)"))

    assert problems_in(tree) == []


def test_a_program_in_a_string_is_rejected():
    tree = ast.parse(_SOURCE.format("run('import os\\nfrom pragmatic_ddd import DomainError')"))

    ((_, problem),) = problems_in(tree)

    assert "move it to a file" in problem
