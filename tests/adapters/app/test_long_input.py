"""An error quotes only a short part of a long input."""

import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd import IUnitOfWork, Job
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    EventDeserializationError,
    PragmaticError,
    UnknownEventTypeError,
)
from pragmatic_ddd_app import enqueue
from tests.adapters.app.shop import Base, Order, Paid, an_app

LONG = "x" * 100_000
HOUR = dt.timedelta(hours=1)


class Pack(Job, name="long-input.pack"):
    pass


def paid():
    return Paid(aggregate_id="1", cents=5)


CALLS = {
    "job key": lambda app, session: enqueue(session, Pack(aggregate_id=LONG)),
    "header name": lambda app, session: enqueue(session, Pack(), headers={LONG: "1"}),
    "header value": lambda app, session: enqueue(session, Pack(), headers={"tenant": LONG}),
    "delay": lambda app, session: enqueue(session, Pack(), after=LONG),
    "recorded id": lambda app, session: app.outbox.recorder(session).record("a.b", LONG, paid()),
    "recorded type": lambda app, session: app.outbox.recorder(session).record(LONG, "1", paid()),
    "timer name": lambda app, session: Order(id=1).schedule_event(paid(), name=LONG, after=HOUR),
    "aggregate id": lambda app, session: Order(id=LONG).collect_event(paid()),
    "not an event": lambda app, session: Order(id=1).collect_event(LONG),
}


@pytest.fixture
def app(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    app = an_app(engine, events=[Paid, Pack], roles=[])
    app.subscriber("packing", event_type=Pack)(lambda _: None)
    Base.metadata.create_all(engine)
    yield app
    engine.dispose()


@pytest.mark.parametrize("name", CALLS)
def test_the_error_of_a_call_is_short(app, name):
    with (
        pytest.raises((PragmaticError, TypeError, ValueError)) as raised,
        app.session() as session,
        session.begin(),
    ):
        CALLS[name](app, session)

    assert len(str(raised.value)) < 1000


def test_the_error_for_an_unknown_id_is_short(app):
    def load(work: IUnitOfWork) -> None:
        work.get(Order, LONG)

    with pytest.raises((AggregateNotFoundError, ValueError)) as raised:
        app.execute(load)

    assert len(str(raised.value)) < 1000


def test_the_type_of_a_received_event_is_shortened():
    assert len(str(EventDeserializationError(LONG, "", "invalid JSON"))) < 1000
    assert len(str(UnknownEventTypeError(LONG, 1))) < 1000


def test_the_longest_valid_id_is_quoted_in_full():
    assert repr("x" * 255) in str(AggregateNotFoundError("shop.order", "x" * 255))
