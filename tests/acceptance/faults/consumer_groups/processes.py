"""The publisher and the consumers of one topic. They use the built-in sender and consumer."""

import itertools
import logging
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rocketmq import RocketMqConfig, RocketMqEventManager
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, durable_tables, outbox_table
from tests.support.brokers.topics import only

AGGREGATES = 20
GROUPS = ("by_hand", "durable")

METADATA = sa.MetaData()
OUTBOX = outbox_table(METADATA)
_CONSUMER_OUTBOX = outbox_table(METADATA, "journal_outbox")  # the durable group is a second service
durable_tables(METADATA)
# It has no unique key, so an event that is handled twice leaves two rows.
JOURNAL = sa.Table(
    "journal",
    METADATA,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("consumer_group", sa.Text, nullable=False),
    sa.Column("member", sa.Integer, nullable=False),
    sa.Column("number", sa.Integer, nullable=False),
    sa.Column("delay_seconds", sa.Double, nullable=False),
)

_COMMIT_INTERVAL_SECONDS = 0.2  # leaves capacity for the backlog on a small machine
_SETTINGS = {
    # The publisher resumes promptly, so that the recovery times are the consumers'.
    "outbox.poll-interval": "400ms",
    "outbox.backoff-cap": "1s",
}


class Numbered(DomainEvent, name="consumer-groups.numbered"):
    """``number`` counts a topic's events from 0. ``raised_at`` is on the monotonic clock."""

    number: int
    raised_at: float


_Handler = Callable[[Numbered, orm.Session], None]


def aggregate_of(number: int) -> str:
    return str(number % AGGREGATES)


@attrs.frozen(kw_only=True)
class Processes:
    """Each public method is the main function of a forked process."""

    database_url: str
    name_server: str
    topic: str

    def publish(self, stop_file: Path) -> None:
        """Commit events until the file exists, delete it, and relay until killed."""
        _log_to_standard_error()
        app = self._application("shop", OUTBOX, roles="write,relay")
        with app:
            for number in itertools.takewhile(lambda _: not stop_file.exists(), itertools.count()):
                aggregate = aggregate_of(number)
                event = Numbered(aggregate_id=aggregate, number=number, raised_at=time.monotonic())
                with app.session() as session, session.begin():
                    app.outbox.recorder(session).record("counter", aggregate, event)
                time.sleep(_COMMIT_INTERVAL_SECONDS)
            stop_file.unlink()
            signal.pause()

    def consume(self, group: str, member: int, ready_file: Path) -> None:
        """Append each event to the journal, until SIGTERM."""
        _log_to_standard_error()

        def record(event: Numbered, session: orm.Session) -> None:
            insert = JOURNAL.insert().values(
                consumer_group=group,
                member=member,
                number=event.number,
                delay_seconds=time.monotonic() - event.raised_at,
            )
            session.execute(insert)

        create_consumer = self._durable_consumer if group == "durable" else self._consumer_by_hand
        consumer = create_consumer(f"{self.topic}-{group}", record)
        is_stopping = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
        with consumer:
            ready_file.touch()
            is_stopping.wait()

    def _durable_consumer(self, group: str, record: _Handler) -> Application[sa.Engine]:
        app = self._application(group, _CONSUMER_OUTBOX, roles="consume")
        app.subscriber("journal", topic=self.topic)(record)
        return app

    def _consumer_by_hand(self, group: str, record: _Handler) -> RocketMqEventManager:
        """It has no inbox, so the journal shows each delivery of the broker."""
        sessions = orm.sessionmaker(sa.create_engine(self.database_url))

        def record_in_transaction(event: Numbered) -> None:
            with sessions.begin() as session:
                record(event, session)

        config = RocketMqConfig(name_server=self.name_server, consumer_group=group)
        serializer = OrjsonEventSerializer(EventTypeRegistry(Numbered))
        events = RocketMqEventManager(config, serializer, only(self.topic))
        events.register_subscriber("journal", Numbered, record_in_transaction)
        return events

    def _application(self, name: str, outbox: sa.Table, *, roles: str) -> Application[sa.Engine]:
        engine = sa.create_engine(self.database_url)
        return Application.service(
            name,
            engine,
            metadata=METADATA,
            store=SqlAlchemyOutboxStore(engine, outbox, separate_pool=True),
            roles=roles,
            events=[Numbered],
            broker=f"rocketmq://{self.name_server}",
            topic=self.topic,
            settings=_SETTINGS,
        )


def _log_to_standard_error() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s", force=True)
