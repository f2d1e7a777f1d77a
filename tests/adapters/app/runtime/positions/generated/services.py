"""A shop that publishes to two topics, and a billing service that reads them."""

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application, Router
from tests.support.brokers.catalogue import broker
from tests.support.durable.service import Base, Echo, Note, Step

_TAKEOVER = {"durable.lease": "2s", "durable.poll-interval": "200ms"}


class Paid(DomainEvent, name="positions.paid"):
    label: str


EVENTS = {"order": Step, "ignored": Echo, "payment": Paid}


@attrs.frozen(kw_only=True)
class Services:
    """The names that both services use. A subprocess receives them too."""

    broker: str
    orders: str
    payments: str
    group: str

    def shop(self, engine):
        metadata = sa.MetaData()
        app = Application.service(
            f"{self.orders}-publisher",
            engine,
            metadata=metadata,
            events=list(EVENTS.values()),
            topic=self.orders,
            **self._connection({f"event.topic.{Paid.event_type}": self.payments}),
        )
        metadata.create_all(engine)
        return app

    def billing(self, engine, after_write=lambda event: None):
        """Each subscriber writes a note with its name and the event's label."""

        def handler(name):
            def handle(event, session: orm.Session):
                session.add(Note(label=f"{name} {event.label}"))
                session.flush()
                after_write(event)

            return handle

        router = Router()
        router.subscriber("ledger", event_type=Step, topic=self.orders)(handler("ledger"))
        router.subscriber("mail", event_type=Step, topic=self.orders)(handler("mail"))
        router.subscriber("bank", event_type=Paid, topic=self.payments)(handler("bank"))
        return Application.service(
            self.group,
            engine,
            metadata=Base.metadata,
            routers=[router],
            topic=f"{self.group}-invoices",
            **self._connection(_TAKEOVER),
        )

    def _connection(self, settings):
        server = broker(self.broker)
        return {"broker": server.url, "settings": {**server.settings, **settings}}
