"""The code under test. Only this file constructs the library's internal classes."""

import datetime as dt
import functools
from collections.abc import Sequence

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Saga, handles, starts_with
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.deliveries import ClaimedDelivery, Registration
from pragmatic_ddd.ports.timers import TimerChange, TimerKind
from pragmatic_ddd_app import Application, Job
from pragmatic_ddd_sqlalchemy import Versioned
from pragmatic_ddd_sqlalchemy.deliveries.job_insert import JobInsert
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.model.durable.reference import (
    EXPIRED,
    JOB,
    LEASE,
    PAID,
    PLACED,
    SAGA,
    SAGA_KEYS,
    SUBSCRIBERS,
    WITH_SESSION,
    Event,
)

HOUR = dt.timedelta(hours=1)

_MAX_FIRING_ROUNDS = 10


class Numbered(DomainEvent):
    number: int
    saga_key: str


class Placed(Numbered, name=PLACED):
    pass


class Paid(Numbered, name=PAID):
    pass


class Expired(Numbered, name=EXPIRED):
    pass


class Notify(Job, name=JOB):
    number: int
    saga_key: str


class Base(orm.DeclarativeBase):
    pass


EFFECTS = sa.Table("effects", Base.metadata, sa.Column("number", sa.Integer))


class Checkout(Base, Versioned, Saga, name=SAGA):
    __tablename__ = "checkouts"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)
    log: orm.Mapped[str] = orm.mapped_column(sa.Text, default="")

    @starts_with(lambda event: event.saga_key)
    def paid(self, event: Paid) -> None:
        self.log += f" {event.number}"

    @handles(lambda event: event.saga_key)
    def expired(self, event: Expired) -> None:
        self.log += f" {event.number}"


_EVENT_CLASSES = {PLACED: Placed, PAID: Paid, EXPIRED: Expired, JOB: Notify}
_REGISTRATIONS = [
    Registration(
        subscriber=name,
        event_type=event_type,
        delay=subscriber.delay * HOUR,
        is_ordered=subscriber.is_ordered,
        depends_on=subscriber.depends_on,
        is_job=event_type == JOB,
    )
    for name, subscriber in SUBSCRIBERS.items()
    for event_type in subscriber.event_types
]


class Process:
    """An application without threads: the simulation makes their calls."""

    def __init__(self, engine: sa.Engine) -> None:
        events = list(_EVENT_CLASSES.values())
        self.app = Application.service("shop", engine, metadata=Base.metadata, events=events)
        self.app.saga(Checkout)
        self._setup = self.app._subscriptions.durable
        self._saga = self.app._subscriptions.declared[0].saga
        self._transactions = DeliveryTransactions(
            self.app.store.engine, self._setup.tables, LEASE * HOUR
        )
        self.store = SqlAlchemyDeliveryStore(
            self._transactions,
            self._setup.tables,
            self._setup.group,
            LEASE * HOUR,
            event_names=self._setup.event_names,
        )

    def start(self) -> None:
        """Register the subscribers, and forget what earlier scans for timeouts have cached."""
        self.store.register(_REGISTRATIONS)
        self._jobs = JobInsert(
            self.app.engine, self.app.store.table, self._setup.tables, self._setup.group
        )
        with self.app.engine.connect() as connection:
            self._jobs.verify(connection)
        self._firing = self._setup.firing(["relay", "consume"], self.store)

    def close(self) -> None:
        self._transactions.close()
        self.app.store.close()

    def start_sagas(self) -> None:
        with self.app.session() as session, session.begin():
            session.add_all(Checkout(id=key) for key in SAGA_KEYS)

    def encode(self, event: Event) -> OutboxMessage:
        aggregate_type, aggregate_id = event.aggregate
        domain_event = _EVENT_CLASSES[event.event_type](
            event_id=event.message_id,
            aggregate_id=aggregate_id,
            number=event.number,
            saga_key=event.saga_key,
        )
        message = self.app.outbox.encoding.encode(domain_event, aggregate_type=aggregate_type)
        version = None if event.event_type == JOB else event.number
        return attrs.evolve(message, aggregate_version=version)

    def enqueue(self, jobs: Sequence[Event], *, commits: bool) -> list[Event]:
        """Run a business transaction, and return the jobs that it leaves to a sender."""
        messages = [self.encode(job) for job in jobs]
        with self.app.engine.connect() as connection:
            stored = self._jobs.store(connection, messages, {JOB: ()})
            if commits:
                connection.commit()
        stored_ids = {message.message_id for message in stored.messages} if stored else ()
        return [job for job in jobs if job.message_id not in stored_ids]

    def has_queue(self, key: str) -> bool:
        queues = self._setup.tables.queues
        with self.app.engine.connect() as connection:
            return bool(connection.execute(sa.select(queues).filter_by(queue_key=key)).all())

    def decode(self, delivery: ClaimedDelivery) -> Numbered | Notify:
        return self.app.outbox.encoding.decode(delivery.message)

    def complete(self, subscriber: str, deliveries: Sequence[ClaimedDelivery]) -> None:
        if subscriber == WITH_SESSION:
            effects = [{"number": self.decode(delivery).number} for delivery in deliveries]
            with self.app.engine.begin() as connection:
                self.store.complete_in(connection, deliveries)
                connection.execute(EFFECTS.insert(), effects)
            return
        if subscriber != SAGA:
            self.store.complete(deliveries)
            return
        (delivery,) = deliveries
        with self.app.session() as session, session.begin():
            self.store.complete_in(session.connection(), deliveries)
            self._saga.handle(session, self.decode(delivery))

    def change_timers(self, changes: Sequence[TimerChange]) -> None:
        with self.app.engine.begin() as connection:
            self._setup.timers.apply(connection, changes)

    def fire_timers(self) -> None:
        """Fire until no timer is reported as due, as the timer thread does."""
        next_due = functools.partial(self._firing.next_due, within=dt.timedelta())
        kinds = [TimerKind.EVENT, TimerKind.TIMEOUT]
        for _ in range(_MAX_FIRING_ROUNDS):
            for kind in kinds:
                self._transactions.write(functools.partial(self._firing.fire, kind=kind))
            kinds = self._transactions.read(next_due)
            if not kinds:
                return
        raise AssertionError("the timer thread would poll in a busy loop")
