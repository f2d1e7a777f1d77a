"""A service whose durable subscribers also read inboxes, in snapshots from 0.2.0."""

import datetime as dt
from contextlib import ExitStack

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyInbox,
    SqlAlchemyWatermarkInbox,
    inbox_table,
    watermark_table,
)
from tests.compat.application import Account, bill
from tests.compat.brokers import Redis, eventually
from tests.compat.sample import Billed
from tests.support import servers


class Service(ExitStack):
    """Sends its events to Redis and subscribes to them, with both inboxes and an archive."""

    def __init__(self, url):
        super().__init__()
        self.metadata = sa.MetaData()
        self.handled = {"by-id": [], "by-watermark": []}
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        self.app = Application.service(
            "billing",
            engine,
            metadata=self.metadata,
            events=[Billed],
            broker=servers.redis_url(),
            topic=self.enter_context(Redis()).topic,
            group="compat-billing",
            archive=True,
            detect_gaps=[Account],
            settings={"outbox.retention": "36500d"},
            prepare_sqlite=True,
        )
        self.callback(self.app.store.close)
        sessions = orm.sessionmaker(engine)
        inbox = SqlAlchemyInbox(sessions, inbox_table(self.metadata))
        watermarks = watermark_table(self.metadata)
        self._subscribe("by-id", inbox)
        self._subscribe(
            "by-watermark", SqlAlchemyWatermarkInbox(sessions, watermarks, unplaced=inbox)
        )

    def bill(self, account_id, version):
        with self.app.session() as session, session.begin():
            bill(session, account_id, version)

    def run_until_handled(self, *event_ids: str):
        with self.app:
            eventually(lambda: all(set(event_ids) <= set(ids) for ids in self.handled.values()))

    def _subscribe(self, name, inbox):
        def handle(event: Billed, _: orm.Session):
            self.handled[name].append(event.event_id)

        handle_once = once(inbox, name, handle)

        # This stands in for a hand-wired consumer, because an application rejects a watermark.
        @self.app.subscriber(name)
        def consume(event: Billed):
            handle_once(event)


def purge(store, count):
    """Purge until ``count`` rows are gone: the latest row may be younger than a millisecond."""
    purged = []

    def is_done():
        purged.append(store.purge(older_than=dt.timedelta(milliseconds=1)))
        return sum(purged) >= count

    eventually(is_done)
    assert sum(purged) == count
