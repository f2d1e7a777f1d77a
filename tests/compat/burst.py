"""A service whose rate limit has a burst. The snapshots have its rows from 0.5.0."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_app import RateLimit
from tests.compat.application import billing_service
from tests.compat.history import run
from tests.compat.sample import Billed, billed

METADATA = sa.MetaData()


def mail_service(url, mailed):
    app = billing_service(url, METADATA, events=[Billed])

    @app.subscriber("mail", rate_limit=RateLimit(20, per=dt.timedelta(days=1), burst=5))
    def mail(event: Billed):
        mailed.append(event.event_id)

    return app


def write_rows(url):
    """Use two calls of the burst; return the engine."""
    app = mail_service(url, mailed=[])
    run(app, billed("a", 1), billed("a", 2))
    app.store.close()
    return app.engine
