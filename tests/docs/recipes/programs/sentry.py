"""The programs of ``test_sentry.py``."""

import json
import os
import sys
import time
from pathlib import Path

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
sys.path.insert(0, str(Path.cwd()))


def fail_a_job():
    from shop import SendReceipt, app

    from pragmatic_ddd_app import enqueue

    sentry_sdk.set_tag("request", "checkout")
    with app:
        with app.session() as session, session.begin():
            enqueue(session, SendReceipt(email="ann@example.com"))
            enqueue(session, SendReceipt(event_id="failing-job", email=os.environ["ADDRESS"]))
        while not app.subscribers.with_dead_letters():
            time.sleep(0.02)


def postpone_and_fail_in_sql():
    import datetime as dt

    import sqlalchemy as sa
    from shop import SendReceipt, app
    from sqlalchemy import orm

    from pragmatic_ddd_app import Retry, RetryLater, enqueue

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
