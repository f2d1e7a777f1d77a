"""A job is not dropped for lack of a subscription."""

import datetime as dt
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app import Job, Router, enqueue
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.operations.heartbeats import SERVED_WITHIN
from tests.adapters.app.test_jobs import Write, commit, writing_router
from tests.support.custom_broker import CustomBroker, custom_broker
from tests.support.durable.service import (
    PATIENCE,
    TABLES,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    on_servers,
    rows,
)
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually

_SUBSCRIPTIONS = "SELECT subscriber, event_type, is_paused FROM durable_subscription ORDER BY 1, 2"


class Forgotten(Job, name="durable.forgotten"):
    pass


@pytest.fixture
def app(new_engine):
    app = an_app(new_engine(), events=[Step, Forgotten], routers=[writing_router()], roles=[])
    app._subscriptions.first_commit.is_needed = False  # so that only the jobs register anything
    return app


@pytest.mark.parametrize("events", [[Step], [Forgotten]], ids=["unlisted", "listed"])
def test_a_job_without_a_subscriber_is_rejected(new_engine, events):
    app = an_app(new_engine(), events=events)

    with app.session() as session, pytest.raises(SubscriptionError, match="has no subscriber"):
        enqueue(session, Forgotten())


def test_a_recorded_job_without_a_subscriber_fails_the_commit(app, database):
    with app.session() as session:
        app.outbox.recorder(session).record("order", "1", Forgotten(aggregate_id=1))
        with pytest.raises(SubscriptionError, match="has no subscriber"):
            session.commit()

    assert rows(database, "SELECT id FROM outbox_message") == []


def test_a_job_runs_here_although_its_subscriber_reads_another_topic(new_engine, database):
    router = Router()

    @router.subscriber("writer", topic="other")
    def write(job: Write, session: orm.Session) -> None:
        session.add(Note(label=job.label))

    with an_app(new_engine(), routers=[router], event_manager=custom_broker("shop")) as app:
        commit(app, Write(label="a"))
        eventually(lambda: notes(database) == ["a"])


def test_a_job_runs_although_the_event_manager_has_no_group(new_engine, database):
    class WithoutGroup(CustomBroker):
        _consumer_group = None

    event_manager = custom_broker("shop", WithoutGroup)

    with an_app(new_engine(), routers=[writing_router()], event_manager=event_manager) as app:
        commit(app, Write(label="a"))
        eventually(lambda: notes(database) == ["a"])


@on_every_database
def test_an_older_worker_keeps_the_job_of_a_process_that_never_started(app, new_engine, database):
    older = an_app(new_engine())
    older.subscriber("journal", event_type=Step)(lambda _: None)
    with older:
        commit(app, Write(label="kept"))
        assert older.wait_until_idle(PATIENCE)
    assert rows(database, "SELECT status FROM outbox_message") == [("SENT",)]

    with an_app(new_engine(), routers=[writing_router()]) as newer:
        assert newer.wait_until_idle(PATIENCE)

    assert notes(database) == ["kept"]


def test_a_scheduled_job_registers_its_subscriber_again_after_a_removal(app, database):
    commit(app, Write(label="a"))
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.subscriptions))

    commit(app, Write(label="b"), after=dt.timedelta())

    assert rows(database, _SUBSCRIPTIONS) == [("writer", "durable.write", 0)]


def test_a_subscription_is_not_read_again_while_it_cannot_be_removed(app):
    commit(app, Write(label="inserts it"))
    commit(app, Write(label="reads it"))

    with statements_of(app.engine) as statements:
        commit(app, Write(label="a"))

    assert statements
    assert not [text for text in statements if "durable_subscription" in text]


def test_a_job_registers_its_subscriber_again_after_an_operator_has_removed_it(app, database):
    commit(app, Write(label="a"))
    change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - SERVED_WITHIN)
    commit(app, Write(label="b"))
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.subscriptions))

    commit(app, Write(label="c"))

    assert rows(database, _SUBSCRIPTIONS) == [("writer", "durable.write", 0)]


def test_a_registration_that_an_outer_transaction_rolls_back_is_repeated(app, database):
    with app.engine.connect() as connection:
        connection.begin()
        for label in ("inserts it", "reads it"):
            with app.session() as session:
                session.bind = connection
                enqueue(session, Write(label=label))
                session.commit()
        connection.rollback()

    commit(app, Write(label="a"))

    assert rows(database, _SUBSCRIPTIONS) == [("writer", "durable.write", 0)]


def test_a_subscription_that_only_a_failed_commit_has_read_is_registered_again(app, database):
    def lose_primary(_connection):
        raise ConnectionError

    commit(app, Write(label="inserts it, on the primary alone"))
    sa.event.listen(app.engine, "commit", lose_primary)
    with pytest.raises(ConnectionError):
        commit(app, Write(label="reads it"))
    sa.event.remove(app.engine, "commit", lose_primary)
    app.engine.dispose()
    with database.begin() as connection:  # as on the promoted standby
        connection.execute(sa.delete(TABLES.subscriptions))

    commit(app, Write(label="a"))

    assert rows(database, _SUBSCRIPTIONS) == [("writer", "durable.write", 0)]


def test_a_new_job_of_a_paused_subscriber_is_paused_too(new_engine, database):
    app = an_app(new_engine(), events=[Write, Forgotten], roles=[])
    app.subscriber("writer", event_type=Write | Forgotten)(lambda _: None)
    commit(app, Write(label="a"))
    change(database, TABLES.subscriptions, is_paused=1)

    commit(app, Forgotten())

    paused = [("writer", "durable.forgotten", 1), ("writer", "durable.write", 1)]
    assert rows(database, _SUBSCRIPTIONS) == paused


@on_servers
def test_concurrent_first_jobs_all_commit(app, database, monkeypatch):
    both_have_read = threading.Barrier(2, timeout=PATIENCE.total_seconds())
    missing = Group.missing

    def missing_in_both(group, registrations):
        both_have_read.wait()
        return missing(group, registrations)

    monkeypatch.setattr(Group, "missing", missing_in_both)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda label: commit(app, Write(label=label)), "ab"))

    assert rows(database, "SELECT count(*) FROM outbox_message") == [(2,)]
    assert rows(database, _SUBSCRIPTIONS) == [("writer", "durable.write", 0)]


def test_a_recurring_job_without_a_subscriber_fails_the_start_that_would_fire_it(new_engine):
    app = an_app(new_engine(), events=[Forgotten])
    app.recurring("nightly", "0 3 * * *", event=Forgotten)
    problem = "recurring job durable.forgotten has no subscriber"

    with pytest.raises(ConfigurationError, match=problem):
        app.start()

    assert problem in str(app.run_checks())
    app.start(roles=[])
    app.shutdown()


def test_a_worker_with_other_routers_may_fire_a_recurring_job(new_engine, database):
    settings = {"durable.served-elsewhere": "durable.forgotten"}
    app = an_app(new_engine(), settings, events=[Forgotten], routers=[writing_router()])
    app.recurring("nightly", "0 3 * * *", event=Forgotten)

    with app:
        assert rows(database, "SELECT name FROM durable_timer") == [("nightly",)]
