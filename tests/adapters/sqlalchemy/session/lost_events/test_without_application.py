"""A process without an outbox may not lose events in a database that has one."""

import json

import pytest

from tests.support.databases import own_database
from tests.support.script import run_program

_PROGRAMS = "tests.adapters.sqlalchemy.session.lost_events.programs"
_PROGRAM = f"{_PROGRAMS}.without_application"
_LOSING = [
    "change_children",
    "insert",
    "merge",
    "merge_a_child",
    "save_in_bulk",
    "commit_the_connection",
    "release_a_savepoint",
    "use_a_connection",
    "roll_back_only_a_later_savepoint",
    "use_the_only_connection",
    "take_control_of_a_transaction",
    "seed_in_a_revision",
]
_UNAFFECTED = [
    "opt_out",
    "roll_back",
    "roll_back_a_savepoint",
    "roll_back_fixtures",
    "roll_back_async_fixtures",
    "roll_back_the_savepoint_of_a_fixture",
    "opt_out_in_a_revision",
    "take_the_events_first",
]
_QUIET = ["fail_the_check", "collect_in_a_listener", *_UNAFFECTED]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("sqlite", marks=pytest.mark.extended),
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
    ],
)
def outcomes(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("scripts")) as url:
        done = run_program(f"{_PROGRAM}:print_outcomes", url, [*_LOSING, *_QUIET])
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("script", [*_LOSING, "after_a_migration"])
def test_a_script_that_would_lose_events_is_rejected(outcomes, script):
    assert "has not created the Application" in outcomes[script]["error"]
    assert not outcomes[script]["has_stored"]


@pytest.mark.parametrize("script", ["without_table", *_QUIET])
def test_other_scripts_get_no_error_and_no_warning(outcomes, script):
    assert (outcomes[script]["error"], outcomes[script]["logged"]) == (None, 0)


@pytest.mark.parametrize("script", _UNAFFECTED)
def test_fixtures_and_revisions_get_no_extra_query(outcomes, script):
    assert outcomes[script]["look_ups"] == 0


@pytest.mark.extended
def test_models_that_are_mapped_before_the_adapter_is_imported_are_covered():
    done = run_program(f"{_PROGRAMS}.adapter_imported_last:lose_an_event")

    assert "has not created the Application" in done.stderr


@pytest.mark.extended
def test_the_first_event_imports_few_modules():
    done = run_program(f"{_PROGRAM}:print_import_count_of_an_event")

    assert done.returncode == 0, done.stderr
    assert int(done.stdout) <= 10
