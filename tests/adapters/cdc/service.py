"""An application with own subscribers, local jobs and a command, for the modes of a connector."""

import attrs
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd_app import Application, Router, enqueue
from tests.support import servers
from tests.support.waiting import eventually


class Changed(DomainEvent, name="shop.changed"):
    step: int


class Audited(DomainEvent, name="shop.audited"):
    step: int


class Mail(Job, name="shop.mail"):
    step: int


class Invoice(Job, name="shop.invoice"):
    """Only a later release has it."""

    step: int


class Ship(Job, name="shipping.ship"):
    step: int


@attrs.define
class Service:
    """Creates the processes of one service. ``handled`` has what their subscriber has received."""

    engine: sa.Engine
    topic: str
    settings: dict
    handled: list = attrs.Factory(list)
    _apps: list = attrs.Factory(list)

    def app(self, mode="cdc", *, jobs=(Mail,), events=(Changed,), settings=(), **arguments):
        router = Router()
        router.subscriber("journal", event_type=Changed)(self._record)
        for job in jobs:
            router.subscriber(job.event_type, event_type=job)(self._record)
        defaults = {"topic": self.topic, "group": self.topic}
        metadata = sa.MetaData()
        app = Application.service(
            "shop",
            self.engine,
            metadata=metadata,
            events=[*events, Ship],
            routers=[router],
            broker=f"kafka://{servers.kafka_bootstrap()}",
            mode=mode,
            settings={
                f"event.topic.{Ship.event_type}": f"{self.topic}.out",
                **self.settings,
                **dict(settings),
            },
            **(defaults | arguments),
        )
        metadata.create_all(self.engine)
        self._apps.append(app)
        return app

    def close(self):
        for app in self._apps:
            app.shutdown()
            app.store.close()

    def steps(self, kind, count):
        """Wait until ``count`` events or jobs of a class are handled, and return their steps."""

        def found():
            return [event.step for event in self.handled if type(event) is kind]

        eventually(lambda: len(found()) >= count, seconds=60)
        return found()

    def _record(self, event):
        self.handled.append(event)


def commit(app, *messages):
    """Enqueue jobs and record events in one transaction."""
    with app.session() as session, session.begin():
        for message in messages:
            if isinstance(message, Job):
                enqueue(session, message)
            else:
                app.outbox.recorder(session).record("shop.order", message.aggregate_id, message)


def changes(*steps, of="1"):
    return [Changed(aggregate_id=of, step=step, event_id=f"{of}-{step}") for step in steps]


def mails(*steps):
    return [Mail(aggregate_id="ann", step=step) for step in steps]
