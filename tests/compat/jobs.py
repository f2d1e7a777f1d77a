"""A service with jobs in each state that format 10 added, in snapshots from 1.0.0rc3."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd import Job
from pragmatic_ddd_app import Retry, Router, enqueue
from tests.compat.application import billing_service
from tests.compat.brokers import eventually

METADATA = sa.MetaData()
REASON = "the customer has paid"
_DAY = dt.timedelta(days=1)


class Mail(Job, name="compat.mail"):
    label: str


class Fax(Job, name="compat.fax"): ...


class Office:
    def __init__(self, url, *, failing=(), routers=(), **options: object):
        self.mailed = []
        router = Router()

        @router.subscriber("mail", retry=Retry(first_delay=_DAY, max_delay=_DAY))
        def mail(job: Mail):
            assert job.label not in failing
            self.mailed.append(job.label)

        self.app = billing_service(url, METADATA, routers=[router, *routers], **options)

    def enqueue(self, job, **options: object):
        with self.app.session() as session, session.begin():
            return enqueue(session, job, **options)

    def count(self, condition):
        with self.app.session() as session:
            query = f"SELECT count(*) FROM durable_delivery WHERE {condition}"
            return session.scalar(sa.text(query))


def write_rows(url):
    """Leave a removed job, and a retrying, a cancelled and a waiting one; return the engine."""
    _remove_a_subscriber(url)

    worker = Office(url, failing=["retrying"])
    with worker.app as app:
        worker.enqueue(Mail(label="retrying"))
        eventually(lambda: worker.count("failing_since IS NOT NULL") == 1)
        delayed = worker.enqueue(Mail(label="cancelled"), after=_DAY)
        assert app.timers.cancel([delayed], by="operator", reason=REASON) == 1

    writer = Office(url, roles="write")
    with writer.app as app:
        writer.enqueue(Mail(label="waiting"))
    assert writer.count("claim_at IS NOT NULL") == 1
    return app.engine


def _remove_a_subscriber(url):
    router = Router()

    @router.subscriber("fax")
    def fax(_: Fax): ...

    office = Office(url, routers=[router])
    with office.app as app:
        with app.session() as session, session.begin():
            # Only the removal shows that this row of an aggregate was a job.
            app.outbox.recorder(session).record("account", "a", Fax(aggregate_id="a"))
        assert app.wait_until_idle(dt.timedelta(seconds=60))
    with app.session() as session, session.begin():
        # A subscriber cannot be removed for 30 seconds after it was served.
        session.execute(sa.text("UPDATE durable_subscription SET served_at = '2020-01-01'"))
    Office(url).app.subscribers.named("fax").remove()
