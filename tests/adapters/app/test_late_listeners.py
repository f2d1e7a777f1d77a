"""A listener that is added during traffic fails the threads that are running the others."""

import pytest

from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.script import run_program


@pytest.mark.extended
@pytest.mark.parametrize("database_name", EVERY_DATABASE)
def test_no_listener_is_added_to_a_shared_object_after_the_declarations(database_name, tmp_path):
    with own_database(database_name, tmp_path) as url:
        # A new interpreter, because most listeners are added once in a process.
        result = run_program("tests.adapters.app.programs.late_listeners:run_workload", url)

    assert result.stdout == "handled: remind ship totals\n", result.stderr
