"""With ``allow_commit=True``, a handler's commits and rollbacks act on savepoints."""

import asyncio
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.errors import SubscriptionError, UnitOfWorkError
from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_app import Retry, Router
from pragmatic_ddd_sqlalchemy import Versioned
from tests.support.durable.service import (
    MILLISECOND,
    PATIENCE,
    Echo,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    on_servers,
    publish,
    record,
    rows,
    states,
)
from tests.support.waiting import eventually

ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}
ONCE = Retry(attempts=1)
TWICE = Retry(attempts=2, first_delay=MILLISECOND)


class BellBase(orm.DeclarativeBase):
    pass


class Ringing:
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)
    tone: orm.Mapped[int] = orm.mapped_column(default=0)

    def ring(self, label):
        self.collect_event(Echo(aggregate_id=self.id, label=label))


class Bell(Ringing, BellBase, Versioned, AggregateRoot, name="durable.bell"):
    __tablename__ = "bells"


class UnversionedBell(Ringing, BellBase, AggregateRoot, name="durable.unversioned-bell"):
    __tablename__ = "unversioned_bells"


@pytest.fixture
def bells(database):
    """Store one bell of each kind, with the id ``b``."""
    BellBase.metadata.create_all(database)
    with database.begin() as connection:
        for kind in (Bell, UnversionedBell):
            connection.execute(sa.insert(kind).values(id="b"))
    yield
    BellBase.metadata.drop_all(database)


def create_note(session, label):
    note = Note(label=label)
    session.add(note)
    session.commit()
    session.refresh(note)
    return note


def handle(app, database, labels="a1"):
    """Publish events, and wait until no delivery is left to attempt."""
    with app:
        publish(app, labels)
        eventually(lambda: has_finished(database, len(labels.split())))
        assert app.wait_until_idle(PATIENCE)


def has_finished(database, count):
    return len(states(database, "status IN ('DONE', 'FAILED')")) >= count


def last_error(database):
    return rows(database, "SELECT last_error FROM durable_delivery")[0][0]


def collect_echoes(app):
    echoes = []
    app.subscriber("echoes", event_type=Echo)(lambda event: echoes.append(event.label))
    return echoes


@on_every_database
def test_commits_and_rollbacks_keep_writes_and_events_exactly_once(app, database):
    echoes = collect_echoes(app)
    seen_by_others = []

    @app.subscriber("notes", allow_commit=True, retry=TWICE)
    def write(_: Step, session: orm.Session):
        session.add(Note(label="rolled back first"))
        session.flush()
        session.rollback()
        record(app, session, "committed", Echo)
        create_note(session, "committed")
        record(app, session, "dropped", Echo)
        session.execute(sa.insert(Note).values(label="dropped"))
        session.rollback()
        session.add(Note(label="pending"))
        seen_by_others.append(notes(database))
        if len(seen_by_others) == 1:
            raise ConnectionError

    handle(app, database)

    assert seen_by_others == [[], []]
    assert notes(database) == ["committed", "pending"]
    assert echoes == ["committed"]
    assert [status for status, _ in states(database, "subscriber = 'notes'")] == ["DONE"]


@on_every_database
def test_an_async_handler_commits_rolls_back_and_begins(database):
    name = database.dialect.name
    app = an_app(create_async_engine(database.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")))
    calls = []

    @app.subscriber("notes", allow_commit=True, retry=TWICE)
    async def write(event: Step, session: AsyncSession):
        async with session.begin():
            session.add(Note(label="block"))
        session.add(Note(label="committed"))
        await session.commit()
        await session.execute(sa.insert(Note).values(label="dropped"))
        await session.rollback()
        calls.append(event)
        if len(calls) == 1:
            raise ConnectionError

    async def run():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, lambda: has_finished(database, 1))

    asyncio.run(run())

    assert (len(calls), notes(database)) == (2, ["block", "committed"])


@on_every_database
def test_a_helper_recovers_from_a_failed_commit(app, database):
    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    def write(_: Step, session: orm.Session):
        taken_id = create_note(session, "first").id
        session.expunge_all()
        session.add(Note(id=taken_id, label="duplicate"))
        with pytest.raises(sa.exc.IntegrityError):
            session.commit()
        session.rollback()
        create_note(session, "second")

    handle(app, database)

    assert notes(database) == ["first", "second"]


def test_a_failed_begin_block_undoes_only_its_own_writes(app, database):
    def fail_in_block(session):
        with session.begin():
            session.execute(sa.insert(Note).values(label="dropped"))
            raise LookupError

    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    def write(_: Step, session: orm.Session):
        session.add(Note(label="before"))
        with pytest.raises(LookupError):
            fail_in_block(session)
        with session.begin_nested():
            create = sa.insert(Note).values(label="nested")
            session.execute(create)
            session.commit()

    handle(app, database)

    assert notes(database) == ["before", "nested"]


def test_a_commit_expires_objects_if_the_session_says_so(new_engine, database):
    engine = new_engine()
    app = an_app(engine, sessions=orm.sessionmaker(engine))
    labels = []

    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    def write(_: Step, session: orm.Session):
        note = create_note(session, "old")
        session.execute(sa.text("UPDATE notes SET label = 'new'"))
        session.commit()
        labels.append(note.label)

    handle(app, database)

    assert labels == ["new"]


@pytest.mark.usefixtures("bells")
def test_the_committed_events_of_an_aggregate_are_sent_without_a_poll(new_engine):
    app = an_app(new_engine(), {"outbox.poll-interval": "1h"})
    echoes = collect_echoes(app)

    @app.subscriber("ring", allow_commit=True, retry=ONCE)
    def ring(_: Step, session: orm.Session):
        bell = session.get_one(Bell, "b")
        bell.ring("first")
        session.commit()
        bell.ring("dropped")
        session.rollback()
        session.expunge(bell)

    with app:
        publish(app, "a1")
        eventually(lambda: echoes)

    assert echoes == ["first"]


def roll_back_and_refresh(session, bell):
    with pytest.raises(UnitOfWorkError, match="cannot discard a change"):
        session.refresh(bell)
    session.rollback()
    bell.tone = 2  # the committed events do not prevent discarding this
    session.refresh(bell)


def expunge(session, bell):
    session.expunge(bell)


def expunge_and_roll_back(session, bell):
    session.flush()
    session.expunge(bell)
    session.rollback()


@pytest.mark.usefixtures("bells")
@pytest.mark.parametrize("kind", [Bell, UnversionedBell])
@pytest.mark.parametrize("discard", [roll_back_and_refresh, expunge, expunge_and_roll_back])
def test_discarding_a_later_change_keeps_the_committed_events(app, database, kind, discard):
    echoes = collect_echoes(app)

    @app.subscriber("ring", allow_commit=True, retry=ONCE)
    def ring(_: Step, session: orm.Session):
        bell = session.get_one(kind, "b")
        for label in ("first", "second"):
            bell.ring(label)
            session.commit()
        bell.ring("dropped")
        bell.tone = 1
        discard(session, bell)

    handle(app, database)

    assert last_error(database) is None
    assert echoes == ["first", "second"]


class Clapper(BellBase):
    __tablename__ = "clappers"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    tower_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("towers.id"))


class Tower(BellBase, Versioned, AggregateRoot, name="durable.tower"):
    __tablename__ = "towers"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    height: orm.Mapped[int] = orm.mapped_column(default=0)
    clappers: orm.Mapped[list[Clapper]] = orm.relationship(cascade="all, delete-orphan")


@pytest.mark.usefixtures("bells")
def test_a_commit_after_a_bulk_update_does_not_conflict_with_a_child_change(app, database):
    with database.begin() as connection:
        connection.execute(sa.insert(Tower).values(id=1))

    @app.subscriber("build", allow_commit=True, retry=ONCE)
    def build(_: Step, session: orm.Session):
        session.expire_on_commit = True
        tower = session.get_one(Tower, 1)
        tower.clappers.append(Clapper(id=1))
        session.execute(sa.update(Tower).values(height=30))
        session.commit()

    handle(app, database)

    assert last_error(database) is None
    assert rows(database, "SELECT height, version FROM towers") == [(30, 3)]


def test_a_unit_of_work_can_be_committed(app, database):
    calls = []

    @app.subscriber("notes", allow_commit=True, retry=TWICE)
    def write(event: Step, work: IUnitOfWork, session: orm.Session):
        session.add(Note(label="committed"))
        work.commit()
        calls.append(event)
        if len(calls) == 1:
            raise ConnectionError

    handle(app, database)

    assert (len(calls), notes(database)) == (2, ["committed"])
    assert [status for status, _ in states(database)] == ["DONE"]


def test_a_handler_holds_no_connection_before_it_uses_its_session(app, database):
    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    def write(_: Step, session: orm.Session):
        with database.begin() as connection:  # this would wait for SQLite's write lock
            connection.execute(sa.insert(Note).values(label="other"))
        create_note(session, "own")

    handle(app, database)

    assert notes(database) == ["other", "own"]


@on_servers
def test_a_deadlock_uses_no_attempt(app, database):
    with database.begin() as connection:
        connection.execute(sa.insert(Note), [{"id": 1, "label": ""}, {"id": 2, "label": ""}])
    both_have_locked = threading.Barrier(2)
    called = set()

    @app.subscriber("notes", allow_commit=True, concurrency=2, retry=ONCE)
    def write(event: Step, session: orm.Session):
        first, second = (1, 2) if event.label == "a1" else (2, 1)
        session.execute(sa.update(Note).where(Note.id == first).values(label=Note.label + "x"))
        session.commit()
        if event.label not in called:
            called.add(event.label)
            both_have_locked.wait(PATIENCE.total_seconds())
        session.get_one(Note, second).label = Note.label + "x"
        session.commit()

    handle(app, database, "a1 b1")

    assert notes(database) == ["xx", "xx"]


@pytest.mark.parametrize("commits_again", [False, True])
def test_closing_the_session_fails_the_attempt(app, database, commits_again):
    @app.subscriber("notes", allow_commit=True, retry=ONCE)
    def write(_: Step, session: orm.Session):
        create_note(session, "lost")
        session.close()
        if commits_again:
            create_note(session, "outside")

    handle(app, database)

    assert notes(database) == []
    assert "must not close its session" in last_error(database)


@pytest.mark.parametrize("method", ["commit", "rollback", "begin"])
def test_the_error_without_the_option_names_it(app, database, method):
    @app.subscriber("notes", retry=ONCE)
    def write(_: Step, session: orm.Session):
        session.execute(sa.insert(Note).values(label="lost"))
        getattr(session, method)()

    handle(app, database)

    assert "allow_commit=True" in last_error(database)


def with_session(_: Step, session: orm.Session): ...


def without_session(_: Step): ...


def test_it_is_rejected_where_it_would_guarantee_nothing(app):
    def declare_and_start():
        app.subscriber("notes", allow_commit=True)(without_session)
        app.start()

    with pytest.raises(SubscriptionError, match="take it as a parameter"):
        declare_and_start()


def test_a_value_that_is_not_a_bool_is_rejected():
    with pytest.raises(SubscriptionError, match="True or False, got 'no'"):
        Router().subscriber("notes", allow_commit="no")(with_session)
