"""What ``status``, the console and ``doctor`` say about the destination, and what they advise."""

import json
import sys
import types

import pytest

from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.runtime.destination.deployment import is_refused
from tests.adapters.cli.test_commands import cli, pytestmark
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import HOUR, change
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes

__all__ = ["cli", "pytestmark"]

with_redis = pytest.mark.service("redis")

NAMED = {"outbox.destination": "production"}


@pytest.fixture
def call(cli, monkeypatch):
    def call_with_app(words, app):
        monkeypatch.setitem(sys.modules, "deployed", types.SimpleNamespace(app=app))
        return cli(words, "--app", "deployed:app")

    return call_with_app


@pytest.fixture
def listed(call):
    def exit_code_and_problem(app):
        result = call("status --check --json", app)
        problems = json.loads(result.out)["problems"]
        found = [item for item in problems if item["code"] == "other-destination"]
        assert ("has another destination" in text_of(visitor_of(app).get("/"))) == bool(found)
        return result.code, found[0]["problem"] if found else None

    return exit_code_and_problem


def findings(app):
    results = app.run_checks(skip=set(CHECKS) - {"destination"})
    return [finding.problem for result in results for finding in result.findings]


def test_the_check_fails_only_for_an_application_that_would_be_refused(deployment, listed):
    production = deployment.serve("group:shop")

    assert listed(production) == (0, None)
    code, problem = listed(deployment.app("group:billing"))
    assert code == 1
    assert "sends to group:shop" in problem
    production.shutdown()
    code, problem = listed(deployment.app("group:billing"))
    assert code == 0
    assert "If you intend that change" in problem


@with_redis
@pytest.mark.parametrize(("roles", "is_listed"), [([], True), ("consume", False)])
def test_the_check_passes_an_application_that_sends_nothing(deployment, listed, roles, is_listed):
    deployment.serve("group:shop")

    code, problem = listed(deployment.app("redis:billing", roles=roles))

    assert (code, problem is not None) == (0, is_listed)


def test_a_withdrawn_move_is_listed_until_the_old_process_resumes(deployment, listed):
    old = deployment.serve("group:shop")
    deployment.withdraw_move(old, "group:shop", "in-process")

    assert "the old processes resume" in listed(old)[1]
    deployment.age_move()
    eventually(lambda: not is_refused(old))
    assert listed(old)[1] is None


def test_the_old_release_is_told_of_a_completed_move(deployment, listed):
    old = deployment.serve("group:shop")
    deployment.serve("in-process", {"outbox.previous-destination": "group:shop"})

    code, problem = listed(old)

    assert code == 1
    assert "Replace this process" in problem


def test_an_idle_outbox_with_another_destination_gets_no_advice_about_relays(deployment, call):
    deployment.serve("group:shop").shutdown()
    deployment.add_waiting_row()
    app = deployment.app("group:billing")
    outbox = app.store.table
    long_ago = app.operations.database_time() - 48 * HOUR
    change(deployment.database, outbox, outbox.c.status == "SENT", sent_at=long_ago)
    change(deployment.database, outbox, outbox.c.id > 0, created_at=long_ago, due_at=long_ago)

    text = call("status", app).out

    assert "The outbox is not sending" in text
    assert "relay" not in text


def test_one_run_moves_the_outbox_of_a_restored_copy(deployment, call, caplog):
    deployment.serve("group:shop").shutdown()
    label = deployment.add_waiting_row()
    assert deployment.try_start("group:billing") is None

    once = deployment.app("group:billing", {"outbox.previous-destination": "group:shop"})
    assert call("run --once", once).code == 0

    assert deployment.arrival(label) == "group:billing"
    later = deployment.add_waiting_row()
    deployment.start("group:billing")
    assert deployment.arrival(later) == "group:billing"
    assert "destination-moved" not in warning_codes(caplog)


@with_redis
@pytest.mark.parametrize("stray", ["group:shop", "in-process"])
@pytest.mark.parametrize("choice", ["name", "topic for an event"])
def test_doctor_reports_sends_without_the_broker(deployment, choice, stray):
    topic = {"event.topic.durable.step": f"steps{deployment.suffix}"}
    production = deployment.start("redis:shop", NAMED if choice == "name" else topic, roles="write")
    deployment.arrival(deployment.commit(production))
    assert findings(production) == []

    deployment.serve(stray, NAMED if choice == "name" else {})

    [problem] = findings(production)
    assert problem.startswith("a process without a broker has sent 1 event")


@with_redis
@pytest.mark.parametrize("has_table", [True, False])
def test_doctor_reports_a_stray_between_two_runs_after_a_confirmed_move(deployment, has_table):
    if not has_table:
        deployment.execute("DROP TABLE durable_timer")
    deployment.serve("redis:old", by_hand=True).shutdown()
    confirmed = {"outbox.previous-destination": f"redis:old{deployment.suffix}"}
    deployment.serve("redis:shop", confirmed, by_hand=True).shutdown()
    deployment.serve("in-process").shutdown()
    deployment.serve("redis:shop", by_hand=True)

    problem, *others = findings(deployment.app("redis:shop"))

    assert problem.startswith("a process without a broker has sent 1 event")
    # Only the record shows that the move was confirmed.
    assert [f"topic old{deployment.suffix}" in other for other in others] == (
        [] if has_table else [True]
    )


@with_redis
def test_doctor_reports_sends_to_a_topic_in_a_service_without_a_broker(deployment):
    deployment.serve("group:shop").shutdown()
    deployment.serve("redis:typo").shutdown()

    [problem] = findings(deployment.serve("group:shop"))

    assert f"1 event from table outbox_message to topic typo{deployment.suffix}" in problem


@with_redis
def test_doctor_accepts_the_sends_before_a_first_broker(deployment):
    deployment.serve("group:shop").shutdown()

    assert findings(deployment.serve("redis:shop")) == []
