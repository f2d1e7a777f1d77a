"""A program that is wired by hand. It continues from the rows of every release."""

import sqlalchemy as sa
from sqlalchemy import orm

import pragmatic_ddd_app
import pragmatic_ddd_sqlalchemy as adapter
from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.application.identifiers import SegmentIdGenerator
from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd_local import InMemoryEventManager
from tests.compat.sample import ENCODING, SERIALIZER, Billed, billed


class Account(AggregateRoot, name="compat.account"):
    id: str


METADATA = sa.MetaData()
ACCOUNTS = sa.Table(
    "account",
    METADATA,
    sa.Column("id", sa.String(40), primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
)
OUTBOX = adapter.outbox_table(METADATA)
INBOX = adapter.inbox_table(METADATA)
WATERMARKS = adapter.watermark_table(METADATA)
PLACES = adapter.event_places_table(METADATA)
SEGMENTS = adapter.id_segment_table(METADATA)
orm.registry().map_imperatively(Account, ACCOUNTS, version_id_col=ACCOUNTS.c.version)


def bill(session, account_id, version):
    account = session.get(Account, account_id) or Account(id=account_id)
    account.collect_event(billed(account_id, version))
    session.add(account)


def billing_service(url, metadata, **options: object):
    """Return an application with the group and the source that wrote the snapshots."""
    return pragmatic_ddd_app.Application.service(
        "billing",
        sa.create_engine(url, poolclass=sa.NullPool),
        metadata=metadata,
        group="outbox_message",
        source="/",
        prepare_sqlite=True,
        **options,
    )


class Application:
    def __init__(self, url, **store_options: object):
        self.engine = adapter.make_sqlite_safe(sa.create_engine(url, poolclass=sa.NullPool))
        self.store = adapter.SqlAlchemyOutboxStore(self.engine, OUTBOX, **store_options)
        self.allocator = adapter.SqlAlchemySegmentAllocator(self.engine, SEGMENTS)
        self.sessions = orm.sessionmaker(self.engine)
        adapter.SqlAlchemyOutbox(
            store=self.store, encoding=ENCODING, places=adapter.EventPlaces([Account], PLACES)
        ).attach(self.sessions)
        self.is_failing = False
        self.handled = {}
        self.events = InMemoryEventManager(SERIALIZER)
        self._subscribe("by-id", adapter.SqlAlchemyInbox(self.sessions, INBOX))
        self._subscribe("by-watermark", adapter.SqlAlchemyWatermarkInbox(self.sessions, WATERMARKS))
        self.events.start()

    def bill(self, account_id, version):
        with self.sessions.begin() as session:
            bill(session, account_id, version)

    def relay(self, **settings: object):
        config = OutboxRelayConfig(**settings)
        relay = OutboxRelay(store=self.store, publisher=self.events, config=config)
        while relay.run_once().claimed:
            pass
        relay.shutdown()

    def next_id(self):
        return SegmentIdGenerator(
            allocator=self.allocator, sequence="invoice", segment_size=50
        ).next_id()

    def _subscribe(self, name, inbox):
        def handle(event, _):
            if self.is_failing:
                raise RuntimeError("handler failed")
            self.handled.setdefault(name, []).append(event)

        self.events.register_subscriber(name, Billed, once(inbox, name, handle))
