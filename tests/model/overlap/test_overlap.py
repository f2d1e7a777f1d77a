"""A few scenarios, and the runner's own promises. ``make overlap`` runs all scenarios."""

import threading

import pytest
import sqlalchemy as sa

from tests.model.overlap import operations, scenarios
from tests.model.overlap.__main__ import select
from tests.model.overlap.runner import Runner, StuckError
from tests.model.overlap.scenarios import Scenario

on_each_server = pytest.mark.parametrize(
    "database",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("postgresql", "mariadb")],
)


@on_each_server
def test_an_event_that_arrives_during_the_release_of_its_queue_is_handled(database):
    scenario = Scenario(
        database, "dependent", scenarios.all_done, operations.finish, operations.store
    )

    with Runner(database, scenario.setup) as runner:
        results = list(runner.run(scenario))

    assert [str(result) for result in results if result.problems] == []
    assert any("2 store: (blocked)" in result.log for result in results)


@on_each_server
def test_a_rename_does_not_requeue_an_event_that_a_suspended_handler_commits(database):
    scenario = Scenario(
        database, "dependent", scenarios.stopped, operations.finish, operations.rename
    )

    with Runner(database, scenario.setup) as runner:
        (result,) = runner.run(scenario, only_step=1)

    assert not result.problems, str(result)
    assert "2 rename: (blocked)" in result.log


@on_each_server
def test_a_rename_removes_the_queue_that_a_suspended_owner_gives_its_job(database):
    scenario = Scenario(database, "unqueued", scenarios.stopped, operations.fail, operations.rename)

    with Runner(database, scenario.setup) as runner:
        (result,) = runner.run(scenario, only_step=4)

    assert not result.problems, str(result)
    assert "2 rename: (blocked)" in result.log


@on_each_server
def test_an_open_transaction_with_a_job_does_not_block_a_worker(database):
    scenario = Scenario(
        database, "unqueued", scenarios.pending, operations.enqueue_repeatable, operations.work
    )

    with Runner(database, scenario.setup) as runner:
        results = list(runner.run(scenario))

    assert results
    assert [str(result) for result in results if result.problems] == []


@pytest.mark.slow
@on_each_server
def test_a_stuck_schedule_is_reported_by_name_and_its_locks_are_released(database):
    may_end = threading.Event()

    def hang(context):
        with context.process.app.engine.connect() as connection:
            connection.execute(sa.select(context.process.aggregates).with_for_update())
            may_end.wait()

    scenario = Scenario(database, "plain", scenarios.unsent, operations.relay, hang)
    # Leaving the block drops the database, which fails or waits while the lock is held.
    with (
        Runner(database, scenario.setup, deadline_seconds=10) as runner,
        pytest.raises(StuckError) as caught,
    ):
        list(runner.run(scenario))
    may_end.set()

    assert caught.value.result.name == f"{database}/plain/unsent/relay/hang/1"
    assert "may_end.wait()" in str(caught.value.result)


def test_a_name_selects_one_schedule():
    (scenario,), step = select(["mariadb/plain/all_done/finish/store/3"])

    assert str(scenario) == "mariadb/plain/all_done/finish/store"
    assert step == 3


def test_words_of_one_kind_are_alternatives():
    selected, _ = select(["postgresql", "cancel", "rename"])

    assert {scenario.database for scenario in selected} == {"postgresql"}
    assert {scenario.state for scenario in selected} == {scenarios.timer_due, scenarios.stopped}


def test_an_unknown_word_is_rejected():
    with pytest.raises(ValueError, match="unknown part: stor; choose from"):
        select(["stor"])
