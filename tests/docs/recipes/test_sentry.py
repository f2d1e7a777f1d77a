"""The guide to Sentry, with the real SDK and a transport that prints instead of sending."""

import json

import pytest

from tests.script import run_script

_SETUP = """
    import json, os, sys, time
    import sentry_sdk
    from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
    from sentry_sdk.transport import Transport

    class PrintingTransport(Transport):
        def capture_envelope(self, envelope):
            if report := envelope.get_event():
                print(json.dumps(report, default=str), flush=True)

    real_init = sentry_sdk.init

    def init(integrations, **options):
        # Of the automatic integrations, only this one is used; the others would slow the start.
        real_init(
            integrations=[*integrations, SqlalchemyIntegration()],
            auto_enabling_integrations=False,
            transport=PrintingTransport,
            **options,
        )

    sentry_sdk.init = init
    os.chdir(os.environ["FOLDER"])
    sys.path.insert(0, os.getcwd())
"""
_FAIL_A_JOB = """
    from pragmatic_ddd_app import enqueue
    from shop import SendReceipt, app

    sentry_sdk.set_tag("request", "checkout")
    with app:
        with app.session() as session, session.begin():
            enqueue(session, SendReceipt(email="ann@example.com"))
            enqueue(session, SendReceipt(event_id="failing-job", email=os.environ["ADDRESS"]))
        while not app.subscribers.with_dead_letters():
            time.sleep(0.02)
"""
_POSTPONE_AND_FAIL_IN_SQL = """
    import datetime as dt
    import sqlalchemy as sa
    from sqlalchemy import orm
    from pragmatic_ddd_app import Retry, RetryLater, enqueue
    from shop import SendReceipt, app

    calls = []

    @app.subscriber("archive", retry=Retry(attempts=1))
    def archive(job: SendReceipt, session: orm.Session) -> None:
        calls.append(job)
        if len(calls) == 1:
            raise RetryLater(dt.timedelta())
        session.execute(sa.text("INSERT INTO missing VALUES (:email)"), {"email": job.email})

    with app:
        with app.session() as session, session.begin():
            enqueue(session, SendReceipt(email=os.environ["ADDRESS"] + "@example.com"))
        while not app.subscribers.with_dead_letters():
            time.sleep(0.02)
"""


@pytest.fixture
def reports_of(save_guide):
    """Run a script with the application of the guide, and return what Sentry has received."""
    variables = {
        "FOLDER": str(save_guide("report-to-sentry").parent),
        "SHOP_SENTRY_DSN": "http://key@sentry.invalid/1",
        "ADDRESS": "private-address",
    }

    def run(script):
        done = run_script(_SETUP, script, timeout_seconds=100, variables=variables)
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]

    return run


def test_the_first_failure_and_the_dead_letter_are_reported_without_the_payload(reports_of):
    failure, dead_letter = reports_of(_FAIL_A_JOB)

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
    reports = reports_of(_POSTPONE_AND_FAIL_IN_SQL)

    assert "private-address" not in str(reports)
    assert {report["exception"]["values"][-1]["type"] for report in reports} == {"OperationalError"}
