"""A saga that runs again for the same key."""

import asyncio
import contextlib
import dataclasses
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import Saga, handles, starts_with
from pragmatic_ddd_app import Retry
from pragmatic_ddd_app.moves import ApplicationMoves
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import Versioned
from pragmatic_ddd_sqlalchemy.durable.tables import standalone_tables
from tests.adapters.sqlalchemy.operations.moving.test_moves import (
    add_instance,
    expire_heartbeats,
    slow_on_servers,
)
from tests.support.durable.service import HOUR, Echo, change, on_every_database, rows
from tests.support.durable.workflow import (
    Begun,
    Moved,
    Noticed,
    TimedOut,
    Trip,
    a_saga_app,
    idle,
    logs,
    send,
    timer_names,
)
from tests.support.waiting import eventually

# Without it, the start notices a rename.
IGNORES_FORMER_NAME = {"durable.served-elsewhere": "durable.dunning"}


class Base(orm.DeclarativeBase):
    pass


@dataclasses.dataclass
class Fee:
    amount: int
    currency: str


class Letter(Base):
    __tablename__ = "letters"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    dunning_id: orm.Mapped[str] = orm.mapped_column(sa.ForeignKey("dunnings.id"))
    text: orm.Mapped[str] = orm.mapped_column(sa.String(20), unique=True)


class Call(Base):
    __tablename__ = "calls"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    dunning_id: orm.Mapped[str | None] = orm.mapped_column(sa.ForeignKey("dunnings.id"))


class Dunning(Base, Versioned, Saga, name="durable.dunning"):
    __tablename__ = "dunnings"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)
    reason: orm.Mapped[str] = orm.mapped_column(sa.Text)
    tenant: orm.Mapped[str] = orm.mapped_column(sa.Text)
    log: orm.Mapped[list[str]] = orm.mapped_column(sa.JSON, default=list)
    outcome: orm.Mapped[str | None] = orm.mapped_column(sa.JSON, deferred=True)
    level: orm.Mapped[int] = orm.mapped_column(server_default="1")
    days: orm.Mapped[int] = orm.mapped_column(default=sa.func.abs(-7))
    fee: orm.Mapped[Fee] = orm.composite(
        orm.mapped_column("amount", default=0),
        orm.mapped_column("currency", sa.Text, default="EUR"),
    )
    letters: orm.Mapped[list[Letter]] = orm.relationship(cascade="all")
    calls: orm.DynamicMapped[Call] = orm.relationship()

    @orm.validates("reason")
    def _strip(self, _name, value):
        return value.strip()

    @starts_with(lambda event: event.key, restart=True)
    def begun(self, event: Begun) -> None:
        if not self.letters:
            self.letters.append(Letter(text="reminder"))
        self.reason = event.label
        self.log.append(event.label)
        self.collect_event(Echo(aggregate_id=self.id, label=event.label))
        self.set_timeout("limit", HOUR)
        if event.label == "brief":
            self.complete()

    @starts_with(lambda event: event.key, restart=False)
    def noticed(self, event: Noticed) -> None:
        self.log.append(event.label)

    @handles(lambda event: event.key)
    def end(self, event: Moved | TimedOut) -> None:
        self.outcome = event.label
        self.level = 3
        self.days = 0
        self.fee = Fee(5, "USD")
        self.letters.append(Letter(text="receipt"))
        self.calls.append(Call())
        self.complete()

    def set_timeout(self, name, after):
        self.schedule_event(TimedOut(aggregate_id=self.id, label="late"), name=name, after=after)


@sa.event.listens_for(Dunning, "before_insert")
def _set_tenant(_mapper, _connection, dunning):
    dunning.tenant = "acme"


@pytest.fixture
def app(new_engine, database):
    Base.metadata.create_all(database)
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Dunning, retry=Retry(attempts=1))
    yield app
    Base.metadata.drop_all(database)


def run_once(app):
    send(app, Begun, "first")
    send(app, Moved, "paid")
    idle(app)


def instances(database):
    assert not rows(database, "SELECT last_error FROM durable_delivery WHERE status = 'FAILED'")
    return rows(database, "SELECT status, handled, ignored FROM durable_saga")


def log_of(database):
    with database.connect() as connection:
        return connection.scalar(sa.select(Dunning.log))


@on_every_database
def test_a_restart_has_fresh_state_and_continues_the_versions(app, database):
    with app:
        run_once(app)
        ((first_start,),) = rows(database, "SELECT created_at FROM durable_saga")
        send(app, Moved, "between the runs")
        start = send(app, Begun, "second")
        idle(app)

    assert instances(database) == [("RUNNING", 1, 0)]
    assert log_of(database) == ["second"]
    state = rows(database, "SELECT reason, tenant, outcome, level, days, amount FROM dunnings")
    assert state == [("second", "acme", None, 1, 7, 0)]
    assert rows(database, "SELECT text FROM letters") == [("reminder",)]
    assert rows(database, "SELECT dunning_id FROM calls") == [(None,)]
    assert timer_names(database) == ["limit"]
    echoes = "FROM outbox_message WHERE event_type = 'durable.echo' ORDER BY id"
    assert rows(database, f"SELECT aggregate_version {echoes}") == [(1,), (3,)]
    assert rows(database, "SELECT correlation_id FROM durable_saga") == [(start.event_id,)]
    assert rows(database, "SELECT created_at FROM durable_saga") > [(first_start,)]


SERVER_DEFAULTS = {
    "mysql": [
        (sa.TIMESTAMP, sa.text("CURRENT_TIMESTAMP ON UPDATE CURRENT_TIMESTAMP")),
        (sa.DateTime, sa.text("NULL ON UPDATE CURRENT_TIMESTAMP")),
        (sa.String(20), sa.text("'open' COMMENT 'the status'")),
    ],
    "postgresql": [(sa.Integer, sa.text("5 CHECK (true)"))],
    "sqlite": [
        (sa.String(20), sa.text("'open' CHECK (1)")),
        (sa.String(20), sa.text("pending")),
        (sa.String(20), sa.text('"id"')),
    ],
}
PORTABLE_SERVER_DEFAULTS = [
    (sa.String(20), r"it's 5% :off \n"),
    (sa.Integer, sa.text("(1 + 2)")),
    (sa.Boolean, sa.true()),
    (sa.DateTime, sa.func.now()),
    (sa.String(20), sa.FetchedValue()),
]


@on_every_database
def test_a_restart_stores_the_server_defaults_that_an_insert_stores(new_engine, database):
    class OwnBase(orm.DeclarativeBase):
        pass

    defaults = SERVER_DEFAULTS[database.dialect.name] + PORTABLE_SERVER_DEFAULTS
    columns = [
        sa.Column(f"value_{number}", column_type, server_default=default)
        for number, (column_type, default) in enumerate(defaults)
    ]

    class Review(OwnBase, Versioned, Saga, name="durable.review"):
        __tablename__ = "reviews"
        __table_args__ = tuple(columns)
        id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)

        @starts_with(lambda event: event.key, restart=True)
        def begun(self, event: Begun) -> None:
            self.complete()

    long_ago = dt.datetime.fromisoformat("2001-01-01")
    used_values = {str: "used", int: 99, bool: False, dt.datetime: long_ago}
    used = {column.name: used_values[column.type.python_type] for column in columns}

    def stored_values():
        with database.connect() as connection:
            values = connection.execute(sa.select(*columns)).one()
        # The current time differs between the runs.
        return [value > long_ago if isinstance(value, dt.datetime) else value for value in values]

    OwnBase.metadata.create_all(database)
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Review, retry=Retry(attempts=1))
    with app:
        send(app, Begun, "first")
        idle(app)
        inserted = stored_values()
        change(database, Review.__table__, **used)
        send(app, Begun, "second")
        idle(app)

    assert instances(database) == [("COMPLETED", 1, 0)]
    assert stored_values() == inserted


def test_an_event_that_would_wait_for_a_first_run_is_ignored_with_a_warning(app, caplog):
    with app:
        run_once(app)
        payment = send(app, Moved, "overtakes the next start")
        idle(app)
    (warning,) = [message for message in caplog.messages if "wait for a restart" in message]
    assert payment.event_id in warning


def test_a_late_event_of_a_saga_that_cannot_restart_causes_no_warning(new_engine, database, caplog):
    with a_saga_app(new_engine()) as app:
        send(app, Begun, "end")
        late = send(app, Moved, "late")
        idle(app)
    assert instances(database) == [("COMPLETED", 1, 1)]
    assert not [message for message in caplog.messages if late.event_id in message]


def test_a_start_does_not_reset_a_running_instance(app, database):
    with OutboxTester(app) as outbox:
        for label in ("brief", "brief", "third", "again"):
            send(app, Begun, label)
        outbox.deliver()
    assert log_of(database) == ["third", "again"]


def test_a_start_with_restart_false_is_ignored(app, database, caplog):
    with app:
        run_once(app)
        start = send(app, Noticed, "second")
        idle(app)
    assert instances(database) == [("COMPLETED", 2, 1)]
    assert not [message for message in caplog.messages if start.event_id in message]


def test_a_start_without_the_option_is_a_dead_letter_until_it_may_restart(
    new_engine, database, monkeypatch
):
    with a_saga_app(new_engine()) as app:
        send(app, Begun, "end")
        start = send(app, Begun, "second")
        idle(app)
    ((status, error),) = rows(
        database, "SELECT status, last_error FROM durable_delivery WHERE failures = 1"
    )
    assert status == "FAILED"
    assert "would start saga durable.trip 'k', which has completed" in error

    @starts_with(lambda event: event.key, restart=True)
    def begun(self, event: Begun) -> None:
        self.follow(event)

    monkeypatch.setattr(Trip, "begun", begun)
    with a_saga_app(new_engine()) as app:
        app.subscribers.named("durable.trip").replay([start.event_id])
        idle(app)
    assert logs(database) == {"k": "second"}


def test_a_restart_cancels_only_the_timers_of_its_instance(app, database):
    with app:
        run_once(app)
        with app.session() as session, session.begin():
            session.get(Dunning, "k").set_timeout("after the completion", HOUR)
            other = Dunning(id="other", reason="")
            other.set_timeout("other", HOUR)
            session.add(other)
        send(app, Begun, "second")
        idle(app)
    assert timer_names(database) == ["limit", "other"]


def test_a_fired_timeout_of_the_earlier_run_is_not_applied(app, new_engine, database):
    failures = [RuntimeError("the timeout waits as a dead letter")]

    @contextlib.contextmanager
    def fail_once(context):
        if isinstance(context.event, TimedOut) and failures:
            raise failures.pop()
        yield

    app = a_saga_app(new_engine(), sagas=[], middleware=[fail_once])
    app.saga(Dunning, retry=Retry(attempts=1))
    failed = "SELECT message_id FROM durable_delivery WHERE status = 'FAILED'"
    with app:
        send(app, Begun, "first")
        idle(app)
        with app.session() as session, session.begin():
            session.get(Dunning, "k").set_timeout("limit", dt.timedelta())
        eventually(lambda: rows(database, failed))
        send(app, Moved, "paid")
        send(app, Begun, "second")
        idle(app)
        app.subscribers.named("durable.dunning").replay(list(rows(database, failed)[0]))
        idle(app)
    assert instances(database) == [("RUNNING", 1, 1)]
    assert timer_names(database) == ["limit"]


@pytest.mark.parametrize("next_events", [[Begun], [Moved, Begun]])
def test_a_saga_restarts_after_its_row_is_deleted(app, database, next_events):
    with app:
        run_once(app)
        with database.begin() as connection:
            for table in ("calls", "letters", "dunnings"):
                connection.exec_driver_sql(f"DELETE FROM {table}")
        for kind in next_events:
            send(app, kind, "second")
        idle(app)
    assert instances(database) == [("RUNNING", 1, 0)]
    assert log_of(database) == ["second"]


def test_a_saga_restarts_with_an_async_engine(app, database):
    async def handle_stored_events():
        engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
        async with a_saga_app(engine, sagas=[Dunning]):
            await asyncio.to_thread(eventually, lambda: log_of(database) == ["second"])
        await engine.dispose()

    with app:
        run_once(app)
    send(app, Begun, "second")
    asyncio.run(handle_stored_events())
    assert instances(database) == [("RUNNING", 1, 0)]


def test_restart_must_be_a_boolean():
    with pytest.raises(TypeError, match="restart must be True or False, got 'no'"):
        starts_with(lambda event: event.key, restart="no")


@slow_on_servers
@pytest.mark.parametrize(
    ("kind", "status", "log"),
    [(Begun, "RUNNING", ["first", "next"]), (Moved, "COMPLETED", ["first"])],
)
def test_an_instance_that_runs_under_a_former_name_is_not_taken_for_completed(
    kind, status, log, *, app, new_engine, database, monkeypatch
):
    with app:
        send(app, Begun, "first")
        idle(app)
    monkeypatch.setattr(Dunning, "aggregate_name", "durable.arrears")
    with a_saga_app(new_engine(), IGNORES_FORMER_NAME, sagas=[Dunning]) as renamed:
        send(renamed, kind, "next")
        idle(renamed)
    expire_heartbeats(database)

    ApplicationMoves(renamed).rename("durable.dunning", "durable.arrears", may_merge=True).run()

    with renamed:
        idle(renamed)
    assert instances(database) == [(status, 2, 0)]
    assert log_of(database) == log


def test_no_event_is_ignored_while_a_restart_waits_under_a_former_name(
    app, new_engine, database, monkeypatch
):
    subscriptions = standalone_tables(None).subscriptions
    with app:
        run_once(app)
    change(database, subscriptions, is_paused=1)
    with app:
        send(app, Begun, "second")
        idle(app)
    change(database, subscriptions, is_paused=0)
    monkeypatch.setattr(Dunning, "aggregate_name", "durable.arrears")
    with a_saga_app(new_engine(), IGNORES_FORMER_NAME, sagas=[Dunning]) as renamed:
        send(renamed, Moved, "paid")
        idle(renamed)
    expire_heartbeats(database)

    ApplicationMoves(renamed).rename("durable.dunning", "durable.arrears", may_merge=True).run()

    with renamed:
        idle(renamed)
    assert log_of(database) == ["second"]
    assert instances(database) == [("COMPLETED", 2, 0)]


def test_another_saga_with_the_same_key_is_not_its_former_name(app, database):
    with app:
        run_once(app)
        with database.begin() as connection:
            connection.exec_driver_sql("DELETE FROM durable_saga")
        add_instance(database, "durable.trip", "RUNNING")
        send(app, Begun, "second")
        idle(app)
    assert log_of(database) == ["first", "second"]


def test_a_duplicate_of_the_start_does_not_restart_it(app, database):
    with app:
        start = send(app, Begun, "brief")
        idle(app)
        with app.session() as session, session.begin():
            session.execute(sa.delete(app.store.table))
            app.outbox.recorder(session).record("order", "a", start)
        idle(app)
    assert rows(database, "SELECT message_id FROM outbox_message") == [(start.event_id,)]
