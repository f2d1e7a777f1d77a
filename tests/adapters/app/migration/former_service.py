"""A service whose earlier release received its own events through the broker.

A hand-wired event manager stands for that release, because it sends without storing deliveries.
"""

import contextlib
import datetime as dt
import secrets

import attrs
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.brokers.catalogue import broker
from tests.support.waiting import eventually


class Step(DomainEvent, name="former.step"):
    number: int


class Paid(DomainEvent, name="former.paid"):
    number: int


class Mail(Job, name="former.mail"):
    number: int


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Step, Paid, Mail))
EVENTS = {"steps": Step, "payments": Paid, "mails": Mail}


def a_message(kind, number, aggregate_type="order"):
    message = direct_message(kind(aggregate_id="a", number=number), SERIALIZER)
    aggregate_type = kind.event_type if issubclass(kind, Job) else aggregate_type
    return attrs.evolve(message, aggregate_type=aggregate_type)


class FormerService:
    """Its subscribers have the names in ``EVENTS``, and append numbers to ``handled``."""

    def __init__(self, over, engine):
        self.over = over
        self.engine = engine
        self.topic = f"former-{secrets.token_hex(6)}"
        self.group = f"{self.topic}-group"
        self.handled = {name: [] for name in EVENTS}

    def application(self, subscribers=("steps", "mails"), *, named=(), settings=None, **options):
        """The subscribers in ``named`` pass the service's topic as ``topic=``."""
        over = broker(self.over)
        if "event_manager" not in options:
            options.setdefault("broker", over.url)
            settings = {**over.settings, **(settings or {})}
        app = Application.service(
            "shop",
            self.engine,
            metadata=sa.MetaData(),
            events=list(EVENTS.values()),
            topic=self.topic,
            group=self.group,
            settings=settings,
            **options,
        )
        for name in subscribers:
            topic = self.topic if name in named else None
            app.subscriber(name, event_type=EVENTS[name], topic=topic)(self._handler(name))
        return app

    def install(self, subscribers=("steps", "mails"), *, has_sent=True, **options):
        """Create the tables, the subscriptions and the topics, and a row that was sent long ago."""
        app = self.application(subscribers, named=subscribers, **options)
        app.store.table.metadata.create_all(self.engine)
        if self.over not in ("rabbitmq", "redis"):
            app.create_topics()
        app.start(roles="write")
        app.shutdown()
        self.store = app.store
        if has_sent:
            self.store_as_sent(a_message(Step, 0), ago=dt.timedelta(days=1))
        self.forget_migration()

    def forget_migration(self):
        self.execute("DELETE FROM outbox_format")
        self.execute("DELETE FROM outbox_destination")

    def by_hand(self, **settings):
        return broker(self.over).wire_by_hand(
            SERIALIZER, topic=self.topic, group=self.group, settings=settings
        )

    def consume_once(self):
        """Give the group its position or its bindings, after an event that it has handled."""
        seen = []
        manager = self.by_hand()
        for name, kind in EVENTS.items():
            manager.register_subscriber(name, kind, seen.append)
        with manager:
            manager.publish(Step(aggregate_id="a", number=0))
            eventually(lambda: seen, seconds=100)

    @contextlib.contextmanager
    def publisher(self):
        with self.by_hand() as manager:
            yield manager.publish_stored

    def publish(self, *messages):
        with self.publisher() as publish:
            for message in messages:
                publish(message)

    def store_as_sent(self, *messages, ago=dt.timedelta()):
        """Add the outbox rows of events that a broker has confirmed."""
        self.store.store(messages)
        table = self.store.table
        sent_at = dt.datetime.now(dt.UTC) - ago
        update = sa.update(table).values(status="SENT", sent_at=sent_at, receipt="confirmed")
        ids = [message.message_id for message in messages]
        with self.engine.begin() as connection:
            connection.execute(update.where(table.c.message_id.in_(ids)))
        self.store.close()

    def stored(self, subscriber):
        """Return the message ids of a subscriber's deliveries, in order."""
        query = "SELECT message_id FROM durable_delivery WHERE subscriber = :name ORDER BY id"
        with self.engine.connect() as connection:
            return list(connection.scalars(sa.text(query), {"name": subscriber}))

    def execute(self, statement):
        with self.engine.begin() as connection:
            connection.execute(sa.text(statement))

    def _handler(self, name):
        def handle(event):
            self.handled[name].append(event.number)

        return handle


def ids_of(messages):
    return [message.message_id for message in messages]
