"""Plays a story on a real service, whose processes start and stop one after another."""

import collections
import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd_app import Application, Router, enqueue
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.support.brokers.catalogue import broker
from tests.support.durable.aging import age_tables
from tests.support.durable.service import HOUR, PATIENCE, Echo, Step, record, rows
from tests.support.waiting import eventually

_POLLING = {"outbox.poll-interval": "50ms", "durable.poll-interval": "50ms"}
_AGGREGATES = "abc"


class Invoice(Job, name="own-work.invoice"):
    label: str


class Paid(DomainEvent, name="payments.paid"):
    label: str


class Driver:
    """The first letter of a label is its aggregate, or the key of its job.

    Attributes:
        handled: The labels that each subscriber has handled, by its name and their aggregate.
    """

    def __init__(self, engine, topic, story):
        self.handled = collections.defaultdict(list)
        self._engine = engine
        self._topic = topic
        self._story = story
        self._consumes = story.shares_topic and topic.broker is not None
        self._metadata = sa.MetaData()
        self._subscribers = {"ledger": Step | Echo, "mail": Step, "invoices": Invoice}
        self._payments = []
        self._has_lost_messages = False

    def play(self):
        self._app()
        self._metadata.create_all(self._engine)
        for name, *arguments in self._story.steps:
            getattr(self, name)(*arguments)
        return dict(self.handled)

    def commit(self, messages, role):
        """Send with the eager publisher or with the relay, while no worker runs."""
        app = self._app(roles=role)
        with app, app.session() as session, session.begin():
            for kind, label in messages:
                if kind == "job":
                    enqueue(session, Invoice(aggregate_id=label[0], label=label))
                else:
                    record(app, session, label, Step if kind == "event" else Echo)
        self._send_the_rest()

    def work(self):
        app = self._app()
        with app:
            # After a loss, the consumer may rightly stop. The own subscribers must not notice that.
            if self._consumes and not self._has_lost_messages:
                self._read_topic_to_its_end()
            assert app.wait_until_idle(PATIENCE)
            app._lifecycle.runtime.finish_purges(lambda: False)

    def lose(self):
        self._topic.lose_messages()
        self._has_lost_messages = True

    def rewind(self):
        if self._consumes and self._topic.can_be_read_again:
            app = self._app()
            app.seek(self._topic.name, to="earliest")
            app.store.close()

    def resend(self):
        """Resend the rows since the last pause, whose deliveries cannot have been purged."""
        store = self._app().store
        operations = OutboxOperations(store)
        operations.resend(since=operations.database_time() - HOUR)
        store.close()
        self._send_the_rest()

    def pause(self, days):
        age_tables(self._engine, dt.timedelta(days=days))

    def deploy(self):
        """The next release adds a subscriber, and gives another one more events."""
        self._subscribers[f"welcome-{len(self._subscribers)}"] = Step
        self._subscribers["mail"] = Step | Echo

    def _send_the_rest(self):
        unsent = "SELECT id FROM outbox_message WHERE status <> 'SENT'"
        if rows(self._engine, unsent):
            with self._app(roles="relay"):
                eventually(lambda: not rows(self._engine, unsent))

    def _read_topic_to_its_end(self):
        """Publish as another service, behind the service's own events in each partition."""
        serializer = OrjsonEventSerializer(EventTypeRegistry(Paid))
        payments = broker(self._topic.broker).wire_by_hand(
            serializer, topic=self._topic.name, group="payments", settings={}
        )
        labels = {f"{aggregate}{len(self._payments)}" for aggregate in _AGGREGATES}
        with payments:
            payments.publish_all([Paid(aggregate_id=label[0], label=label) for label in labels])
        eventually(lambda: labels <= set(self._payments), seconds=60)

    def _app(self, roles=("write", "relay", "consume")):
        router = Router()
        for name, kinds in self._subscribers.items():
            router.subscriber(name, event_type=kinds)(self._handler(name))
        if self._consumes:
            # The service may have published before its first worker starts.
            start = "earliest" if self._topic.can_be_read_again else None
            router.subscriber("payments", topic=self._topic.name, start=start)(self._note_payment)
        if self._topic.broker is None:  # every sender then also runs the subscribers
            options = {"settings": _POLLING}
        else:
            server = broker(self._topic.broker)
            options = {
                "broker": server.url,
                "topic": self._topic.name,
                "settings": {**server.settings, **_POLLING},
                "roles": roles,
            }
        return Application.service(
            self._topic.group,
            self._engine,
            metadata=self._metadata,
            events=[Step, Echo, Invoice],
            routers=[router],
            **options,
        )

    def _handler(self, name):
        def handle(event):
            self.handled[name, event.label[0]].append(event.label)

        return handle

    def _note_payment(self, event: Paid):
        self._payments.append(event.label)
