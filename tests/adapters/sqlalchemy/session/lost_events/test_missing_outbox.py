"""A process without an outbox warns if it loses events in a database that has one."""

import json

import pytest

from tests.support.databases import own_database
from tests.support.script import run_program

_PROGRAM = "tests.adapters.sqlalchemy.session.lost_events.programs.missing_outbox"
_LOSING = [
    "change_children",
    "insert",
    "release_a_savepoint",
    "use_a_connection",
    "commit_while_the_pool_is_taken",
    "take_control_of_a_transaction",
    "lose_events_after_a_revision",
]
_UNAFFECTED = [
    "opt_out",
    "roll_back",
    "roll_back_a_savepoint",
    "roll_back_fixtures",
    "roll_back_async_fixtures",
    "roll_back_the_savepoint_of_a_fixture",
    "seed_in_a_revision",
]
_QUIET = ["take_the_events", "fail_the_check", "collect_in_a_listener", *_UNAFFECTED]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("sqlite", marks=pytest.mark.extended),
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
    ],
)
def finished(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("scripts")) as url:
        done = run_program(f"{_PROGRAM}:print_outcomes", url, [*_LOSING, *_QUIET])
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("script", _LOSING)
def test_a_script_that_loses_events_warns_once(finished, script):
    assert json.loads(finished.stdout)[script]["codes"] == ["application-not-created"]


@pytest.mark.parametrize("script", ["without_table", *_QUIET])
def test_other_scripts_log_nothing(finished, script):
    assert json.loads(finished.stdout)[script]["codes"] == []


@pytest.mark.parametrize("script", _UNAFFECTED)
def test_fixtures_and_revisions_get_no_extra_query(finished, script):
    assert json.loads(finished.stdout)[script]["look_ups"] == 0


def test_an_aggregate_that_is_still_held_is_reported_at_the_exit(finished):
    assert "events of Order" in finished.stderr


@pytest.mark.extended
def test_few_aggregates_with_deferred_events_are_kept_alive():
    done = run_program(f"{_PROGRAM}:print_deferred_survivors")

    assert done.returncode == 0, done.stderr
    assert int(done.stdout) <= 32
    assert "events of Order" in done.stderr


@pytest.mark.extended
def test_the_first_event_imports_few_modules():
    done = run_program(f"{_PROGRAM}:print_import_count_of_an_event")

    assert done.returncode == 0, done.stderr
    assert int(done.stdout) <= 10
