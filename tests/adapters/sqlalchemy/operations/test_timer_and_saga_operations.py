"""``app.timers`` and ``app.sagas``."""

import datetime as dt
import decimal
import functools
import uuid

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.operations import TimerFilter
from pragmatic_ddd_sqlalchemy.operations.saga_state import read_state
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    an_app,
    change,
    on_every_database,
)
from tests.support.durable.workflow import (
    Begun,
    Moved,
    Parcel,
    Trip,
    a_saga_app,
    idle,
    logs,
    outbox_events,
    send,
    timer_names,
)


@pytest.fixture
def app(new_engine):
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Trip, retry=Retry(attempts=1))
    yield app
    app.store.close()


def remind(app, names, parcel_id=1):
    with app.session() as session, session.begin():
        parcel = session.get(Parcel, parcel_id) or Parcel(id=parcel_id)
        session.add(parcel)
        for name in names:
            parcel.remind(name, name)


def change_timer(app, name, **values):
    change(app.engine, TABLES.timers, TABLES.timers.c.name == name, **values)


def make_overdue(app, name, **values):
    past = dt.datetime.now(dt.UTC) - HOUR
    change_timer(app, name, **{"due_at": past, "fire_at": past} | values)


def paged(search):
    entries, after = [], None
    for _ in range(20):
        page = search(limit=1, after=after)
        entries += page.entries
        if (after := page.next_after) is None:
            break
    return entries


@on_every_database
def test_timers_are_paged_and_filtered_across_kinds(app):
    remind(app, "abcdef")
    remind(app, "gx", 2)
    foreign = list(app.timers.matching(TimerFilter()))[-1]
    change_timer(app, "x", outbox="other")
    change_timer(app, "b", kind="TIMEOUT", event_type="late")
    make_overdue(app, "d")
    for name in "ef":
        make_overdue(app, name, kind="TIMEOUT", fire_at=None)

    def names(**where):
        return "".join(timer.name for timer in app.timers.search(TimerFilter(**where)).entries)

    entries = paged(app.timers.search)
    assert "".join(timer.name for timer in entries) == names() == "efdabcg"
    of_parcels = TimerFilter(aggregate_type="durable.parcel")
    assert paged(functools.partial(app.timers.search, of_parcels)) == entries
    assert [timer.state for timer in entries[1:4]] == ["fired", "overdue", "waiting"]
    assert (names(overdue=True), app.timers.backlog().overdue) == ("d", 1)
    assert (names(kind="TIMEOUT"), names(event_type="late")) == ("efb", "b")
    assert (
        names(aggregate_id="2") == names(aggregate_type="durable.parcel", aggregate_id="2") == "g"
    )
    assert (app.timers.find(foreign), app.timers.cancel([foreign])) == (None, 0)
    assert app.timers.fire([entries[0].id]) == 0


@on_every_database
def test_an_operator_fires_and_cancels_timers_but_not_their_replacements(app, database):
    app.recurring("yearly", "0 0 1 7 *", event=Echo(aggregate_id="y", label="tick"))
    with app:
        remind(app, "abc")
        send(app, Begun, "later")
        idle(app)
        ids = {timer.name: timer.id for timer in app.timers.search().entries}
        yearly = app.timers.find(ids["yearly"]).entry
        remind(app, "c")
        assert '"a"' in app.timers.find(ids["a"]).payload
        assert app.timers.cancel([ids["b"], ids["c"], "\0", "x" * 999]) == 1
        assert app.timers.fire(ids.values()) == 3
        idle(app)
    assert sorted(event.label for event in outbox_events(app)) == [
        "a",
        "later",
        "tick",
        "timeout+echo",
    ]
    assert (logs(database), timer_names(database)) == ({"k": "later timeout+echo"}, ["c", "yearly"])
    where = TimerFilter(aggregate_type=yearly.aggregate_type, aggregate_id="yearly")
    assert app.timers.search(where).entries == (yearly,)


@on_every_database
def test_stuck_sagas_are_found_even_if_their_start_fails(app, database):
    steps = [(Begun, "later", "a"), (Moved, "early", "b"), (Begun, "fail", "c")]
    with app:
        for kind, label, key in [*steps, (Begun, "end", "d"), (Moved, "fail", "a")]:
            event = send(app, kind, label, key, key)
            idle(app)
    past = dt.datetime.now(dt.UTC) - 2 * HOUR
    change(database, TABLES.sagas, TABLES.sagas.c.saga_key == "b", status_at=past)

    def keys(*name, **where):
        return "".join(
            saga.key for saga in paged(functools.partial(app.sagas.search, *name, **where))
        )

    assert (keys(), keys("durable.trip", failing=True), keys("other")) == ("bac", "ac", "")
    assert (keys(older_than=HOUR), keys(statuses=["COMPLETED"])) == ("b", "d")
    assert [(counts.running, counts.waiting, counts.failing) for counts in app.sagas.summary()] == [
        (1, 1, 2)
    ]
    stuck, early, unstarted, *unknown = (app.sagas.find("durable.trip", key) for key in "abcz\0")
    assert (stuck.state["log"], [timer.name for timer in stuck.timers]) == ("later", ["limit"])
    assert [failure.message_id for failure in stuck.failures] == [event.event_id]
    assert (early.state, early.timers[0].kind, early.entry.last_error) == (None, "EARLY", None)
    assert "as instructed" in unstarted.entry.last_error
    assert unknown == [None, None]
    change(database, TABLES.sagas, state_table='gone"`; --')
    assert "does not exist" in app.sagas.find("durable.trip", "a").state_problem


@on_every_database
@pytest.mark.parametrize(("kind", "key"), [(sa.BigInteger, 2**40), (sa.Uuid, uuid.UUID(int=2**99))])
def test_the_state_is_found_by_the_type_of_its_key(database, kind, key):
    columns = {"total": sa.Numeric(5, 2), "day": sa.Date, "raw": sa.LargeBinary}
    identity = sa.Column("number", kind, primary_key=True)
    table = sa.Table(
        "state", sa.MetaData(), identity, *map(sa.Column, columns, columns.values(), strict=True)
    )
    instance = {"state_table": "state", "state_schema": None, "saga_key": str(key)}
    with database.begin() as connection:
        table.create(connection)
        missing = read_state(instance, connection)
        values = key, decimal.Decimal("1.50"), dt.date(2026, 3, 14), b"\xff"
        connection.execute(table.insert().values(values))
        state = read_state(instance, connection)
        invalid = read_state(instance | {"saga_key": "x"}, connection)
        table.drop(connection)
    assert [state[name] for name in columns] == ["1.50", "2026-03-14", "ff"]
    assert "has no row" in missing
    assert "table state" in invalid


def test_a_database_without_the_tables_has_no_timers_or_sagas(new_engine, tmp_path):
    app = an_app(new_engine(f"sqlite:///{tmp_path}/empty.db"))
    timers, sagas = app.timers, app.sagas
    assert not any([timers.search().entries, timers.backlog().overdue, timers.find("a")])
    assert timers.fire(["a"]) == timers.cancel(["a"]) == 0
    assert not any([sagas.summary(), sagas.search().entries, sagas.find("a", "b")])
    with pytest.raises(TypeError, match="expected a list"):
        timers.cancel("a")
    with pytest.raises(ValueError, match="must not be negative"):
        sagas.search(older_than=-HOUR)
    app.store.close()
