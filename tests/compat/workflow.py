"""A service with durable subscribers, timers and a saga, in snapshots from 0.3.0."""

import datetime as dt

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Saga, handles, starts_with
from pragmatic_ddd_app import Retry, Router
from pragmatic_ddd_sqlalchemy import Versioned
from tests.compat.application import billing_service
from tests.compat.sample import Billed, billed

_DAY = dt.timedelta(days=1)


class Base(orm.DeclarativeBase):
    pass


class Paid(DomainEvent, name="compat.paid"): ...


class Overdue(DomainEvent, name="compat.overdue"): ...


class Reminded(DomainEvent, name="compat.reminded"): ...


class Dunning(Base, Versioned, Saga, name="compat.dunning"):
    __tablename__ = "dunnings"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(20), primary_key=True)
    outcome: orm.Mapped[str] = orm.mapped_column(sa.String(20), default="open")

    @starts_with(lambda event: event.aggregate_id)
    def start(self, _: Billed) -> None:
        self.schedule_event(Overdue(aggregate_id=self.id), name="limit", after=_DAY)

    @handles(lambda event: event.aggregate_id)
    def end(self, event: Paid | Overdue) -> None:
        self.outcome = event.event_type
        self.complete()


class Workflow:
    def __init__(self, url, failing=()):
        self.handled, self.reminded = [], []
        router = Router()
        router.saga(Dunning)
        events = [Billed, Paid, Overdue, Reminded]
        app = billing_service(url, Base.metadata, events=events, routers=[router])
        self.app = app
        app.recurring("yearly", "0 0 1 1 *", timezone="UTC", event=Reminded)

        @app.subscriber("ledger", retry=Retry(attempts=1))
        def ledger(event: Billed):
            assert event.event_id not in failing
            self.handled.append(event)

        @app.subscriber("reminders")
        def remind(event: Reminded):
            self.reminded.append(event.aggregate_id)

    def publish(self, *events: DomainEvent):
        with self.app.session() as session, session.begin():
            for event in events:
                self.app.outbox.recorder(session).record("account", event.aggregate_id, event)
        self.wait()

    def wait(self):
        assert self.app.wait_until_idle(dt.timedelta(seconds=60))

    def outcomes(self):
        with self.app.session() as session:
            return {dunning.id: dunning.outcome for dunning in session.scalars(sa.select(Dunning))}


def write_rows(url):
    """Leave a blocked queue, sagas in each state and timers of each kind; return the engine."""
    workflow = Workflow(url, failing=["late-1"])
    with workflow.app as app:
        workflow.publish(billed("paid", 1), Paid(aggregate_id="paid"), Paid(aggregate_id="early"))
        workflow.publish(billed("late", 1), billed("late", 2))
        with app.session() as session, session.begin():
            for account in ("paid", "late"):
                event, recorder = Reminded(aggregate_id=account), app.outbox.recorder(session)
                recorder.schedule_event("account", account, event, name="reminder", after=_DAY)
    return app.engine
