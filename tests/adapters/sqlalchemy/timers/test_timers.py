"""Scheduled events: storing them with their aggregate, and firing them."""

import copy
import datetime as dt
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.background import periodic
from pragmatic_ddd.application.outbox import RelayService
from pragmatic_ddd.errors import (
    EventSerializationError,
    ForeignEventError,
    OutboxStoreError,
    UnitOfWorkError,
)
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_app.runtime import timer_loop
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    make_sqlite_safe,
    outbox_table,
)
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    TABLES,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
    on_servers,
    rows,
    timer_rows,
)
from tests.support.durable.workflow import (
    Parcel,
    fire,
    idle,
    make_due,
    outbox_events,
    timer_names,
)
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes


def add(app, *names, number=1, **when):
    with app.session() as session, session.begin():
        session.add(parcel := Parcel(id=number))
        for name in names:
            parcel.remind(name, name, **when)
    return parcel


def fired(app):
    make_due(app.engine)
    with app.engine.begin() as connection:
        fire(app, connection)
    return sorted(event.label for event in outbox_events(app))


@on_every_database
def test_a_timer_fires_once_and_never_early(app, database):
    seen = []
    app.subscriber("log", event_type=Step)(lambda e: seen.append((e, dt.datetime.now(dt.UTC))))
    with app:
        add(app, "distant")
        due = dt.datetime.now(dt.timezone(5 * HOUR)) + 200 * MILLISECOND
        add(app, "né 🙂 '\"\\%", number=2, at=due)
        eventually(lambda: seen)
        idle(app)
    ((event, at),) = seen
    assert (event.label, event.occurred_at) == ("né 🙂 '\"\\%", due)
    assert at >= due
    assert timer_names(database) == ["distant"]


@on_every_database
def test_changes_to_timers_commit_and_roll_back_with_their_aggregate(app):
    add(app, "kept", "replaced", "cancelled", "renewed")
    with app.session() as session:
        parcel = session.get(Parcel, 1)
        parcel.remind("rolled back")
        session.rollback()
        with session.begin_nested() as savepoint:
            parcel.cancel_scheduled_event("kept")
            parcel.remind("in a savepoint")
            session.flush()
            savepoint.rollback()
        with session.begin_nested():
            parcel.remind("replacement", "replaced")
        parcel.remind("brief", "brief")
        for name in ("cancelled", "renewed", "brief", "missing"):
            parcel.cancel_scheduled_event(name)
        parcel.remind("again", "renewed")
        session.commit()
        assert (parcel.version, len(parcel.triggered_events)) == (2, 0)
    assert fired(app) == ["again", "kept", "replacement"]


@on_every_database
def test_deleting_an_aggregate_cancels_its_timers(app):
    for number, name in enumerate(["deleted", "recreated", "restored"], 1):
        add(app, name, number=number)
    with app.session() as session, session.begin():
        deleted, recreated, restored = (session.get(Parcel, number) for number in (1, 2, 3))
        with session.begin_nested() as savepoint:
            session.delete(restored)
            session.flush()
            savepoint.rollback()
        session.expire(deleted)
        session.delete(deleted)
        session.delete(recreated)
        session.add(new := Parcel(id=2))
        new.remind("new")
    assert fired(app) == ["new", "restored"]


def test_timers_survive_a_merge_and_can_wait_for_a_generated_id(app):
    detached = copy.deepcopy(add(app, "old"))
    detached.cancel_scheduled_event("old")
    detached.remind("merged")
    new = Parcel()
    new.schedule_event(
        lambda: Step(aggregate_id=new.id, label=f"id {new.id}"), name="x", after=HOUR
    )
    with app.unit_of_work() as work:
        work.session.merge(detached)
        work.add(new)
        work.commit()
    assert fired(app) == ["id 2", "merged"]


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_a_recorder_schedules_one_event_several_times(app, kind):
    event = Step(aggregate_id="7", label="same")
    with app.session() if kind == "session" else app.engine.connect() as target:
        recorder = app.outbox.recorder(target)
        recorder.schedule_event("order", "7", event, name="rolled back", after=HOUR)
        target.rollback()
        for name in "abc":
            recorder.schedule_event("order", "7", event, name=name, after=HOUR)
        recorder.cancel_scheduled_event("order", "7", "b")
        with pytest.raises(ForeignEventError):
            recorder.schedule_event("order", "8", event, name="d", after=HOUR)
        target.commit()
    assert fired(app) == ["same", "same"]


@on_servers
def test_a_relay_skips_the_timers_of_another_until_that_one_crashes(app, database):
    add(app, "a", "b")
    make_due(database)
    with app.engine.connect() as crashing, app.engine.connect() as other:
        assert [len(fire(app, relay)) for relay in (crashing, other)] == [2, 0]
        crashing.invalidate()
    assert fired(app) == fired(app) == ["a", "b"]


@on_servers
def test_a_relay_takes_the_timers_behind_the_batch_of_another(app, database, monkeypatch):
    monkeypatch.setattr("pragmatic_ddd_sqlalchemy.timers.firing._BATCH_SIZE", 1)
    add(app, "a", "b")
    make_due(database)
    with app.engine.connect() as first, app.engine.connect() as second:
        assert [len(fire(app, connection)) for connection in (first, second)] == [1, 1]


@on_servers
def test_cancelling_missing_timers_does_not_deadlock(app, database):
    barrier = threading.Barrier(2)
    add(app, number=11), add(app, number=12)

    @sa.event.listens_for(app.engine, "after_cursor_execute")
    def in_step(_connection, _cursor, statement, *_):
        if "durable_timer" in statement:
            barrier.wait(10)

    def work(number):
        with app.session() as session, session.begin():
            session.delete(session.get(Parcel, 10 + number))
            session.add(parcel := Parcel(id=number))
            parcel.cancel_scheduled_event("missing")
            parcel.remind("new")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, [1, 2]))
    assert timer_names(database) == ["reminder"] * 2


@on_every_database
def test_an_unreadable_timer_is_kept_and_blocks_no_other(app, database, caplog):
    add(app, "a", "b", "c")
    change(database, TABLES.timers, TABLES.timers.c.name == "b", payload="{}")
    assert fired(app) == ["a", "c"]
    ((error,),) = timer_rows(database, "last_error")
    assert "EventDeserializationError" in error
    assert "timer 'b' of durable.parcel '1' cannot fire" in caplog.text


def test_a_timer_that_became_overdue_before_the_start_is_not_reported(app, new_engine, caplog):
    add(app, "old")
    past = dt.datetime.now(dt.UTC) - HOUR
    change(app.engine, TABLES.timers, due_at=past, fire_at=past)

    # This process cannot fire it, like a worker that still waits for its broker.
    with an_app(new_engine(), events=[Echo]) as starting:
        eventually(lambda: "1 overdue" in str(starting.health()))

    assert "overdue-timers" not in warning_codes(caplog)


def test_the_timer_of_a_renamed_event_is_reported_until_an_alias_is_added(
    app, new_engine, caplog, monkeypatch
):
    class Renamed(DomainEvent, name="durable.renamed", aliases=("durable.step",)):
        label: str

    monkeypatch.setattr(timer_loop, "_GRACE_SECONDS", 0.1)
    monkeypatch.setattr(periodic, "_MEASURE_INTERVAL", 50 * MILLISECOND)
    add(app, "old")
    past = dt.datetime.now(dt.UTC) - HOUR
    change(app.engine, TABLES.timers, due_at=past, fire_at=past)
    with an_app(new_engine(), events=[Echo]) as without:
        eventually(lambda: "1 timer(s) are overdue" in caplog.text)
        assert "1 overdue" in str(without.health())
    assert fired(an_app(new_engine(), events=[Renamed])) == ["old"]


def test_the_relay_of_another_outbox_leaves_a_timer_alone(app):
    add(app, "a", after=-HOUR)
    store = SqlAlchemyOutboxStore(app.engine, outbox_table(sa.MetaData(), name="other"))
    with app.engine.begin() as connection:
        assert not fire(an_app(app.engine, store=store), connection)


@on_servers
def test_with_change_data_capture_a_fired_event_is_left_to_the_connector(new_engine):
    app = an_app(new_engine(), broker="kafka://127.0.0.1:1", topic="shop", mode="cdc")
    add(app, "a")
    assert fired(app) == ["a"]
    assert app.store.backlog().unconfirmed == 1
    app.store.close()


def test_a_relay_that_runs_once_delivers_the_due_timers(app):
    seen = []
    app.subscriber("log", event_type=Step)(seen.append)
    add(app, "a", after=-HOUR)
    assert RelayService(application=app._lifecycle.relay_application()).run_once() == 0
    assert [event.label for event in seen] == ["a"]


def test_a_timer_fails_the_commit_of_an_outbox_without_timers(app, new_engine, database):
    engine = new_engine()
    make_sqlite_safe(engine)
    sessions = sessionmaker(engine)
    SqlAlchemyOutbox(store=app.store, encoding=app.outbox.encoding).attach(sessions)
    parcel = Parcel(id=1)
    parcel.remind("a", "a")

    with pytest.raises(UnitOfWorkError, match=r"Application\.service"), sessions.begin() as session:
        session.add(parcel)

    assert not rows(database, "SELECT id FROM parcels")


def test_a_timer_that_could_not_fire_fails_the_commit(new_engine, database):
    with pytest.raises(EventSerializationError, match="add Step to"):
        add(an_app(new_engine(), events=[Echo]), "a")
    assert not rows(database, "SELECT id FROM parcels")


def test_a_missing_timer_table_is_named(new_engine):
    app = an_app(new_engine("sqlite://"))
    Parcel.__table__.create(app.engine)
    with pytest.raises(OutboxStoreError, match="durable_timer does not exist: create it"):
        add(app, "a")


def test_a_changed_time_zone_moves_the_timer_of_a_recurring_event(new_engine):
    for timezone, hour_in_utc in [("UTC", 3), ("Asia/Tokyo", 18)]:
        app = an_app(new_engine())
        event = Step(aggregate_id="report", label="daily")
        app.recurring("report", "0 3 * * *", timezone=timezone, event=event)
        with app:
            (timer,) = app.timers.search().entries
        assert timer.due_at.hour == hour_in_utc


@on_every_database
def test_a_poll_takes_one_statement_and_follows_a_clock_step(app):
    add(app, "in an hour")
    firing = app._subscriptions.durable.firing(["relay"], None)
    with statements_of(app.engine) as statements, app.engine.connect() as connection:
        firing.next_due(connection, MILLISECOND)
        statements.clear()
        assert not firing.next_due(connection, MILLISECOND)
        assert len(statements) == 1

        firing.timers.clock = lambda now: now + 2 * HOUR
        assert firing.next_due(connection, MILLISECOND)


def test_a_long_overdue_timer_that_fails_is_retried_after_a_minute(app, database):
    add(app, "unreadable")
    change(database, TABLES.timers, payload="{}")
    firing = app._subscriptions.durable.firing(["relay"], None)
    tomorrow = dt.datetime.now(dt.UTC).replace(microsecond=0) + 24 * HOUR
    firing.timers.clock = lambda _: tomorrow

    with app.engine.begin() as connection:
        assert firing.fire(connection, TimerKind.EVENT).failed
        assert firing.next_due(connection, HOUR) == {TimerKind.EVENT: dt.timedelta(minutes=1)}


def test_a_commit_announces_the_earliest_of_its_timers(app):
    delays = []
    app._subscriptions.durable.firing(["relay"], None).timers.wake = delays.append

    with app.session() as session, session.begin():
        session.add(parcel := Parcel(id=1))
        for name, hours in [("a", 2), ("b", 1), ("c", 3)]:
            parcel.remind(name, name, after=hours * HOUR)

    assert delays == [HOUR]
