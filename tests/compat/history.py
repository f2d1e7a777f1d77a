"""A service with a read model, an erased aggregate and a rate limit, in snapshots from 0.4.0."""

import datetime as dt

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import RateLimit
from tests.compat.application import billing_service
from tests.compat.sample import Billed, billed

METADATA = sa.MetaData()
JOURNAL = sa.Table("journal", METADATA, sa.Column("event_id", sa.String(40), primary_key=True))


def journal_service(url, mailed):
    app = billing_service(url, METADATA, events=[Billed], archive=True)

    @app.read_model("journal", tables=[JOURNAL])
    def add(event: Billed, session: orm.Session):
        session.execute(sa.insert(JOURNAL).values(event_id=event.event_id))

    @app.subscriber("mail", rate_limit=RateLimit(100, per=dt.timedelta(seconds=1)))
    def mail(event: Billed):
        mailed.append(event.event_id)

    return app


def run(app, *events: Billed):
    with app:
        with app.session() as session, session.begin():
            for event in events:
                app.outbox.recorder(session).record("account", event.aggregate_id, event)
        assert app.wait_until_idle(dt.timedelta(seconds=60))


def write_rows(url):
    """Leave an erased event and a requested rebuild; return the engine."""
    app = journal_service(url, mailed=[])
    run(app, billed("kept", 1), billed("erased", 1))
    app.history.erase("account", "erased", by="operator", reason="requested")
    app.read_models.rebuild("journal")
    app.store.close()
    return app.engine
