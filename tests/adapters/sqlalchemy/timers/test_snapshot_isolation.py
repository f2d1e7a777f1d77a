"""A timer fires after the snapshot of a PostgreSQL transaction that then cancels or replaces it."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_app import Retry
from tests.support.durable.service import Echo, an_app, on_postgresql, publish, states
from tests.support.durable.workflow import (
    Begun,
    Moved,
    Parcel,
    Trip,
    a_saga_app,
    fire,
    idle,
    logs,
    make_due,
    send,
    timer_names,
)

pytestmark = on_postgresql


@pytest.fixture
def engine(new_engine):
    return new_engine(isolation_level="REPEATABLE READ")


@pytest.fixture
def app(engine):
    app = an_app(engine)
    with app.session() as session, session.begin():
        parcel = Parcel(id=1)
        parcel.remind("late")
        session.add(parcel)
    return app


def fire_and_cancel(app, database, session):
    parcel = session.get_one(Parcel, 1)
    make_due(database)
    with database.begin() as connection:
        fire(app, connection)
    parcel.cancel_scheduled_event("reminder")


def test_the_commit_raises_a_retryable_error(app, database):
    with pytest.raises(ConcurrencyError) as raised, app.session() as session, session.begin():
        fire_and_cancel(app, database, session)
    assert raised.value.retryable

    with app.session() as session, session.begin():
        fire_and_cancel(app, database, session)


@pytest.mark.parametrize(
    "work_type", [orm.Session, pytest.param(IUnitOfWork, marks=pytest.mark.slow)]
)
def test_a_durable_handler_is_repeated_without_using_an_attempt(app, database, work_type):
    calls = []

    @app.subscriber("cancel", retry=Retry(attempts=1))
    def cancel(event: Echo, work: work_type):
        calls.append(event)
        fire_and_cancel(app, database, getattr(work, "session", work))

    publish(app, "a", Echo)
    with app:
        idle(app)

    assert len(calls) >= 2
    assert not states(database, "failures > 0 OR status <> 'DONE'")


def test_a_saga_is_repeated_without_using_an_attempt(engine, database, monkeypatch):
    calls = []

    def cancel(saga, name):
        if not calls:
            orm.object_session(saga).execute(sa.select(Parcel))  # takes the snapshot
            make_due(database)
        calls.append(name)
        super(Trip, saga).cancel_scheduled_event(name)

    monkeypatch.setattr(Trip, "cancel_scheduled_event", cancel)
    with a_saga_app(engine) as app:
        send(app, Begun, "later")
        send(app, Moved, "cancel")
        idle(app)

    assert len(calls) >= 2
    assert logs(database) == {"k": "later cancel"}
    assert not timer_names(database)
    assert not states(database, "failures > 0")
