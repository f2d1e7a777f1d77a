"""A small service with a scheduled event and a saga."""

import datetime as dt

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pragmatic_ddd import AggregateRoot, DomainEvent, Saga, handles, starts_with
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import Versioned

GRACE = dt.timedelta(minutes=10)


class Base(DeclarativeBase): ...


class Due(DomainEvent, name="tester.loan.due"): ...


class Returned(DomainEvent, name="tester.loan.returned"): ...


class Overdue(DomainEvent, name="tester.recall.overdue"): ...


class Fined(DomainEvent, name="tester.recall.fined"): ...


class Loan(Base, Versioned, AggregateRoot, name="tester.loan"):
    __tablename__ = "loans"
    id: Mapped[str] = mapped_column(sa.String(40), primary_key=True)


class Recall(Base, Versioned, Saga, name="tester.recall"):
    __tablename__ = "recalls"
    id: Mapped[str] = mapped_column(sa.String(40), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def due(self, _: Due):
        self.schedule_event(Overdue(aggregate_id=self.id), name="grace", after=GRACE)

    @handles(lambda event: event.aggregate_id)
    def returned(self, _: Returned):
        self.complete()

    @handles(lambda event: event.aggregate_id)
    def overdue(self, _: Overdue):
        self.collect_event(Fined(aggregate_id=self.id))


def an_app(engine, **options):
    events = [Due, Returned, Overdue, Fined]
    return Application.service("shop", engine, metadata=Base.metadata, events=events, **options)


def lend(app, loan_id="a", **when):
    with app.session() as session, session.begin():
        session.add(loan := Loan(id=loan_id))
        loan.schedule_event(Due(aggregate_id=loan_id), name="due", **when)
