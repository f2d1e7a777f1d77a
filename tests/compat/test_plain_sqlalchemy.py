"""The core serves a program that maps its aggregates, but never imports the SQLAlchemy adapter."""

import pytest

from tests.support.script import run_program


@pytest.mark.extended
def test_a_refused_change_of_a_mapped_aggregate_is_undone_without_the_adapter():
    result = run_program("tests.compat.programs.plain_sqlalchemy:undo_a_refused_change")

    assert (result.stdout, result.stderr) == ("kept [1]\nTrue False\n", "")
