"""On MariaDB with snapshot isolation, the library's shared rows do not fail a user's commit."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Job, Router, enqueue
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import HOUR, Note, change, rows
from tests.support.durable.workflow import (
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

pytestmark = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)


class Reindex(Job, name="snapshot.reindex"):
    label: str = ""


@pytest.fixture
def app(new_engine, database):
    if not database.dialect.is_mariadb:
        pytest.skip("MySQL has no snapshot isolation")
    router = Router()
    router.subscriber("reindex", event_type=Reindex)(lambda _job: None)
    engine = new_engine(connect_args={"init_command": "SET innodb_snapshot_isolation = ON"})
    return a_saga_app(engine, routers=[router])


def take_snapshot(session):
    session.execute(sa.select(Note))


def test_concurrent_transactions_register_and_debounce_the_same_job(app, database):
    with app.session() as first, app.session() as second:
        take_snapshot(second)
        for label, session in [("first", first), ("second", second)]:
            enqueue(session, Reindex(aggregate_id="all", label=label), after=HOUR)
            session.commit()

    [(payload,)] = rows(database, "SELECT payload FROM durable_timer")
    assert "second" in payload


def test_a_timer_that_has_fired_since_the_snapshot_can_be_cancelled(app, database):
    with app.session() as session:
        parcel = Parcel(id=1)
        parcel.remind("late")
        session.add(parcel)
        session.commit()
        take_snapshot(session)
        make_due(database)
        with database.begin() as connection:
            fire(app, connection)

        parcel.cancel_scheduled_event("reminder")
        session.commit()

    assert not timer_names(database)


def test_an_added_saga_gets_an_event_that_has_arrived_since_the_snapshot(app, database):
    with app, app.session() as session:
        take_snapshot(session)
        send(app, Moved, "early")
        idle(app)

        session.add(Trip(id="k"))
        session.commit()
        idle(app)

    assert logs(database) == {"k": "early"}


def test_the_users_later_statements_keep_their_isolation(app, database):
    with app.session() as session:
        session.add(Note(label="original"))
        session.commit()
        take_snapshot(session)
        change(database, Note, label="concurrent")
        session.add(Trip(id="k"))
        session.flush()

        with pytest.raises(sa.exc.OperationalError, match="Record has changed"):
            session.execute(sa.update(Note).values(label="lost update"))
