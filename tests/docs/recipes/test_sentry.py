"""The guide to Sentry, with the real SDK and a transport that prints instead of sending."""

import json

import pytest

from tests.support.script import run_program

_PROGRAMS = "tests.docs.recipes.programs.sentry"


@pytest.fixture
def reports_of(save_guide):
    """Run a program with the application of the guide, and return what Sentry has received."""
    variables = {
        "FOLDER": str(save_guide("tracing").parent),
        "SHOP_SENTRY_DSN": "http://key@sentry.invalid/1",
        "ADDRESS": "private-address",
    }

    def run(program):
        done = run_program(program, timeout_seconds=100, variables=variables)
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]

    return run


def test_the_first_failure_and_the_dead_letter_are_reported_without_the_payload(reports_of):
    failure, dead_letter = reports_of(f"{_PROGRAMS}:fail_a_job")

    assert failure["exception"]["values"][-1]["value"] == "invalid address"
    assert failure["tags"] == {
        "service": "shop",
        "subscriber": "receipts",
        "event_type": "shop.send-receipt",
        "message_id": "failing-job",
    }
    assert dead_letter["tags"] == {"service": "shop"}
    assert "failing-job" in str(dead_letter["logentry"])
    assert "receipts" in str(dead_letter["logentry"])
    assert "private-address" not in str([failure, dead_letter])


def test_retry_later_and_the_parameters_of_a_failed_statement_are_not_reported(reports_of):
    reports = reports_of(f"{_PROGRAMS}:postpone_and_fail_in_sql")

    assert "private-address" not in str(reports)
    assert {report["exception"]["values"][-1]["type"] for report in reports} == {"OperationalError"}
