"""The messages and the saga of a shop that asks a warehouse to pack its orders."""

import datetime as dt

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Job, Saga, handles, starts_with
from pragmatic_ddd_app import Router, Versioned


class Paid(DomainEvent, name="shop.paid"): ...


class Overdue(DomainEvent, name="shop.overdue"): ...


class Packed(DomainEvent, name="warehouse.packed"): ...


class Pack(Job, name="warehouse.pack"): ...


class Mail(Job, name="shop.mail"): ...


class Base(orm.DeclarativeBase):
    pass


class Fulfillment(Base, Versioned, Saga, name="shop.fulfillment"):
    __tablename__ = "fulfillments"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    outcome: orm.Mapped[str | None] = orm.mapped_column(sa.String(40))

    @starts_with(lambda event: event.aggregate_id)
    def paid(self, event: Paid) -> None:
        self.collect_event(Pack(aggregate_id=self.id))
        self.schedule_event(Overdue(aggregate_id=self.id), name="pack", after=dt.timedelta(days=2))

    @handles(lambda event: event.aggregate_id)
    def ended(self, event: Packed | Overdue) -> None:
        self.outcome = "packed" if isinstance(event, Packed) else "overdue"
        self.complete()


def saga_router(topic=None):
    router = Router()
    router.saga(Fulfillment, topic=topic)
    return router


def collecting(received, event_type, name="collector", **options):
    """Return a router whose subscriber appends the id of each event's aggregate."""
    router = Router()
    subscribe = router.subscriber(name, event_type=event_type, **options)
    subscribe(lambda event: received.append(event.aggregate_id))
    return router


def record(app, *events):
    with app.session() as session, session.begin():
        for event in events:
            app.outbox.recorder(session).record("order", event.aggregate_id, event)


def outcome_of(app, key):
    with app.session() as session:
        saga = session.get(Fulfillment, key)
        return saga and saga.outcome
