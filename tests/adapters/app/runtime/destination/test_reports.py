"""``status``, the console and ``doctor`` report what a start would meet."""

import json

import pytest

from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.runtime.destination.deployment import with_redis
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support.console_visitor import text_of, visitor_of

pytestmark = [of_cli, with_redis]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "ok"),
        ({"topic": "orders"}, "error"),
        ({"topic": "orders", "roles": "consume"}, "ok"),
        ({"topic": "orders", "roles": "consume", "group": "billing"}, "error"),
        ({"topic": "orders", "roles": []}, "warning"),
    ],
)
def test_all_three_agree_with_the_start(deployment, call, options, expected):
    deployment.serve(deployment.app())
    app = deployment.app(**options)

    results = app.run_checks(skip=set(CHECKS) - {"destination"})
    result = call("status --check --json", app)

    status = json.loads(result.out)
    is_listed = any(problem["code"] == "other-destination" for problem in status["problems"])
    assert [found.status for found in results if found.check == "destination"] == [expected]
    assert (is_listed, result.code) == (expected != "ok", int(expected == "error"))
    assert ("has another destination" in text_of(visitor_of(app).get("/"))) == is_listed
    assert status["destination"] == "no-broker"


def test_a_report_records_nothing(deployment, call):
    app = deployment.app("orders")

    app.run_checks(skip=set(CHECKS) - {"destination"})

    assert json.loads(call("status --json", app).out)["destination"] is None
    assert deployment.recorded() == []


def test_doctor_advises_one_command_if_broker_and_group_change(deployment):
    deployment.serve(deployment.app("orders")).shutdown()
    app = deployment.app(group="billing")

    results = app.run_checks(skip=set(CHECKS) - {"destination", "deliveries"})

    fixes = [finding.fix for result in results for finding in result.findings]
    assert all("move-outbox" in fix and "subscribers move" not in fix for fix in fixes), fixes
    assert len(fixes) == 3
