"""An aggregate with timers, and a saga that follows the instructions in its events."""

import datetime as dt

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, Saga, handles, starts_with
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy import Versioned
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Base,
    Echo,
    Step,
    an_app,
    change,
    rows,
    timer_rows,
)
from tests.support.durable.sqlite_clock import wait_for_next_millisecond


class Parcel(Base, Versioned, AggregateRoot, name="durable.parcel"):
    __tablename__ = "parcels"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    def remind(self, label, name="reminder", **when):
        event = Step(aggregate_id=self.id, label=label)
        self.schedule_event(event, name=name, **(when or {"after": HOUR}))


class Instruction(DomainEvent):
    key: str | None = "k"
    label: str


class Begun(Instruction, name="durable.begun"):
    pass


class Moved(Instruction, name="durable.moved"):
    pass


class Noticed(Instruction, name="durable.noticed"):
    pass


class TimedOut(Instruction, name="durable.timed-out"):
    pass


class Trip(Base, Versioned, Saga, name="durable.trip"):
    __tablename__ = "trips"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)
    log: orm.Mapped[str] = orm.mapped_column(sa.Text, default="")
    sources: orm.Mapped[list[str]] = orm.mapped_column(sa.JSON, default=[])

    @starts_with(lambda event: event.key)
    def begun(self, event: Begun) -> None:
        self.follow(event)

    @handles(lambda event: event.key, if_missing="ignore")
    def noticed(self, event: Noticed) -> None:
        self.follow(event)

    @handles(lambda event: event.key)
    def follow(self, event: Moved | TimedOut) -> None:
        self.log = f"{self.log} {event.label}".strip()
        self.sources.append(event.aggregate_id)
        for word in event.label.split("+"):
            if word in ("now", "later"):
                timeout = TimedOut(aggregate_id=self.id, key=None, label="timeout+echo")
                self.schedule_event(timeout, name="limit", after=HOUR * (word == "later"))
            elif word == "publish":
                self.schedule_event(Echo(aggregate_id=self.id, label=""), name="x", after=HOUR)
            elif word == "cancel":
                self.cancel_scheduled_event("limit")
            elif word == "echo":
                self.collect_event(Echo(aggregate_id=self.id, label=event.label))
            elif word == "end":
                self.complete()
            elif word == "fail":
                raise ValueError("as instructed")


EVENTS = [Step, Echo, Begun, Moved, Noticed, TimedOut]


def a_saga_app(engine, settings=None, *, sagas=(Trip,), **arguments):
    app = an_app(engine, settings, **({"events": EVENTS} | arguments))
    for saga in sagas:
        app.saga(saga)
    return app


def send(app, kind, label, key="k", source="a"):
    event = kind(aggregate_id=source, key=key, label=label)
    with app.session() as session, session.begin():
        app.outbox.recorder(session).record("order", source, event)
    return event


def idle(app):
    assert app.wait_until_idle(PATIENCE)
    wait_for_next_millisecond()  # so that the test's next event is newer than those handled


def logs(engine):
    return dict(rows(engine, "SELECT id, log FROM trips"))


def timer_names(engine):
    return sorted(name for (name,) in timer_rows(engine, "name"))


def make_due(engine):
    past = dt.datetime.now(dt.UTC) - dt.timedelta(seconds=1)
    change(engine, TABLES.timers, TABLES.timers.c.fire_at.is_not(None), due_at=past, fire_at=past)


def fire(app, connection, kind=TimerKind.EVENT):
    return app._subscriptions.durable.firing(["relay"], None).fire(connection, kind)


def outbox_events(app):
    query = "SELECT payload, event_type FROM outbox_message ORDER BY id"
    read = app.outbox.encoding.serializer.deserialize
    return [
        read(text.encode(), event_type=name, event_version=1)
        for text, name in rows(app.engine, query)
    ]
