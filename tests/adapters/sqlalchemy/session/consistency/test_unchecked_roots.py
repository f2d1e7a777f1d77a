"""A plain session advances the version of a root whose children change, without checking it."""

import asyncio
import gc
import itertools
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm.exc import StaleDataError

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd_sqlalchemy import Versioned, make_sqlite_safe
from tests.adapters.sqlalchemy.theatre import (
    CHANGES,
    NO_CHANGES,
    Entry,
    Extra,
    GuestBook,
    Seat,
    Show,
    Venue,
    any_theatre,
    edit,
    theatre,
)
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import PREFIX
from tests.support.sqlalchemy.statements import statements_of

__all__ = ["any_shop", "any_theatre", "shop", "theatre"]

on_servers = pytest.mark.parametrize(
    "any_shop",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("postgresql", "mariadb")],
    indirect=True,
)


def book(theatre, seat_id):
    with theatre.shop.sessions.begin() as session:
        session.add(Seat(id=seat_id, show_id=1))


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_inside_an_aggregate_advances_its_version(theatre, change, flush):
    with theatre.shop.sessions.begin() as session:
        CHANGES[change](session.get(Show, 1), session)
        gc.collect(0)
        if flush:
            session.flush()

    assert theatre.versions() == [2, 1]
    assert theatre.versions(Venue) == [1]


@pytest.mark.parametrize("change", NO_CHANGES)
def test_an_unchanged_aggregate_keeps_its_version(theatre, change):
    with theatre.shop.sessions.begin() as session:
        NO_CHANGES[change](session.get(Show, 1), session)

    assert theatre.versions() == [1, 1]


def test_a_root_is_not_loaded_for_its_child(theatre):
    with statements_of(theatre.shop.engine) as statements:
        book(theatre, 2)

    assert [statement.split()[0] for statement in statements][-2:] == ["INSERT", "UPDATE"]
    assert not any(statement.startswith("SELECT") for statement in statements)
    assert theatre.versions() == [2, 1]


@pytest.mark.parametrize(
    "change",
    [
        lambda session: session.add(Seat(id=2, show_id=1)),
        lambda session: session.delete(session.get(Extra, 1)),
    ],
    ids=["addition", "deletion"],
)
def test_a_listener_can_change_a_child_after_the_flush_of_the_commit(theatre, change):
    with theatre.shop.sessions.begin() as session:
        edit(session.get(Show, 2))
        sa.event.listen(session, "after_flush_postexec", lambda *_: change(session), once=True)

    assert theatre.versions() == [2, 2]


def test_a_root_without_a_version_is_left_alone(theatre):
    with theatre.shop.sessions.begin() as session:
        session.add(GuestBook(id=1))
    with theatre.shop.sessions.begin() as session, statements_of(theatre.shop.engine) as statements:
        session.add(Entry(id=1, guest_book_id=1))
        session.commit()

    assert {statement.split()[0] for statement in statements} - {"BEGIN"} == {"INSERT"}


def test_a_grandchild_advances_a_root_that_was_never_loaded(any_theatre):
    with any_theatre.shop.sessions.begin() as session:
        edit(session.get(Extra, 1))

    assert any_theatre.versions() == [2, 1]


def test_moving_a_child_advances_both_roots(any_theatre):
    with any_theatre.shop.sessions.begin() as session:
        session.get(Seat, 1).show_id = 2

    assert any_theatre.versions() == [2, 2]


@pytest.mark.parametrize(
    "change_root", [edit, lambda show: setattr(show, "venue", None)], ids=["column", "reference"]
)
@pytest.mark.parametrize("is_root_first", [False, True])
def test_a_root_that_is_written_anyway_advances_once(theatre, change_root, is_root_first):
    with theatre.shop.sessions.begin() as session:
        steps = [
            lambda: change_root(session.get(Show, 1)),
            lambda: session.add(Seat(id=2, show_id=1)),
        ]
        for step in steps if is_root_first else reversed(steps):
            step()
            session.flush()

    assert theatre.versions() == [2, 1]


@pytest.mark.parametrize("flush", [False, True])
def test_a_new_root_keeps_its_first_version(any_theatre, flush):
    with any_theatre.shop.sessions.begin() as session:
        session.add(Show(id=3))
        if flush:
            session.flush()
        session.add(Seat(id=2, show_id=3))

    assert any_theatre.versions() == [1, 1, 1]


@pytest.mark.parametrize(("end", "version"), [("commit", 2), ("rollback", 1), (None, 2)])
def test_a_change_in_a_savepoint_counts_unless_it_is_rolled_back(any_theatre, end, version):
    with any_theatre.shop.sessions(expire_on_commit=False) as session:
        show = session.get(Show, 1)
        savepoint = session.begin_nested()
        edit(show.seats[0])
        session.flush()
        if end is not None:
            getattr(savepoint, end)()
        session.commit()
        assert show.version == version

    assert any_theatre.versions() == [version, 1]


def test_a_rolled_back_write_of_the_root_does_not_count(theatre):
    with theatre.shop.sessions.begin() as session:
        show = session.get(Show, 1)
        edit(show.seats[0])
        with session.begin_nested() as savepoint:
            edit(show)
            session.flush()
            savepoint.rollback()

    assert theatre.versions() == [2, 1]


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize("show_id", [1, "1"])
def test_the_root_can_be_written_after_each_commit(any_theatre, expires, show_id):
    with any_theatre.shop.sessions(expire_on_commit=expires) as session:
        show = session.get(Show, 1)
        for seat_id in (2, 3):
            session.add(Seat(id=seat_id, show_id=show_id))
            session.commit()
            session.commit()
            assert show.version == seat_id
        edit(show)
        session.commit()

    assert any_theatre.versions() == [4, 1]


def test_an_expunged_root_learns_its_version(theatre):
    with theatre.shop.sessions.begin() as session:
        show = session.get(Show, 1)
        edit(show.seats[0])
        session.flush()
        session.expunge(show)

    assert [show.version, 1] == theatre.versions() == [2, 1]


@on_servers
def test_a_stale_root_stays_stale(any_theatre):
    with any_theatre.shop.sessions(expire_on_commit=False) as session:
        show = session.get(Show, 1)
        book(any_theatre, 2)
        show.seats.append(Seat(id=3))
        session.commit()
        edit(show)
        with pytest.raises(StaleDataError):
            session.commit()

    assert any_theatre.versions() == [3, 1]


@on_servers
def test_an_expected_version_is_checked_at_the_commit(any_theatre):
    with any_theatre.shop.sessions() as session:
        session.get(Show, 1).expect_version(1)
        book(any_theatre, 2)
        edit(session.get(Seat, 1))
        with pytest.raises(StaleDataError):
            session.commit()

    assert any_theatre.versions() == [2, 1]


@on_servers
@pytest.mark.parametrize("loads_root", [False, True])
@pytest.mark.parametrize("flush", [False, True])
def test_concurrent_additions_neither_conflict_nor_deadlock(any_theatre, loads_root, flush):
    def book_five(first_id):
        for seat_id in range(first_id, first_id + 5):
            with any_theatre.shop.sessions.begin() as session:
                if loads_root:
                    session.get(Show, 1).seats.append(Seat(id=seat_id))
                else:
                    session.add(Seat(id=seat_id, show_id=1))
                together.wait()
                if flush:
                    session.flush()

    together = threading.Barrier(3, timeout=30)
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(book_five, [100, 200, 300]))

    assert any_theatre.versions() == [16, 1]


@pytest.mark.parametrize(
    "any_shop", [pytest.param("postgresql", marks=pytest.mark.service("postgresql"))], indirect=True
)
def test_several_roots_are_locked_in_the_order_of_their_keys(any_theatre):
    def book_both():
        with sessions.begin() as session:
            for setting in ("enable_indexscan", "enable_bitmapscan"):
                session.execute(sa.text(f"SET LOCAL {setting} = off"))
            session.add_all([Seat(id=2, show_id=1), Seat(id=3, show_id=2)])

    def wait_until_it_is_blocked(connection):
        is_waiting = sa.text(
            "SELECT count(*) FROM pg_locks "
            "WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        )
        deadline = time.monotonic() + 30
        while not connection.scalar(is_waiting):
            assert time.monotonic() < deadline
            time.sleep(0.01)

    sessions = any_theatre.shop.sessions
    with sessions.begin() as session:
        edit(session.get(Show, 1))  # a scan now finds its row last
    with ThreadPoolExecutor(1) as threads, sessions() as rival:
        rival.get(Show, 1, with_for_update={"key_share": True})
        booking = threads.submit(book_both)
        wait_until_it_is_blocked(rival)
        rival.get(Show, 2, with_for_update={"key_share": True, "nowait": True})
        rival.commit()
        booking.result()

    assert any_theatre.versions() == [3, 2]


@pytest.mark.parametrize(
    "find", [lambda show: show.remarks[0], lambda show: show.poster], ids=["remark", "poster"]
)
@pytest.mark.parametrize("is_edited_first", [False, True])
def test_the_number_of_other_loads_does_not_matter(theatre, monkeypatch, find, is_edited_first):
    monkeypatch.setattr(
        "pragmatic_ddd_sqlalchemy.session.in_place.mutations._OBJECTS_PER_RELEASE", 10
    )
    with theatre.shop.sessions.begin() as session:
        session.add_all(Show(id=number) for number in range(3, 60))
    with theatre.shop.sessions(autoflush=False) as session, session.begin():
        child = find(session.get(Show, 1))
        if is_edited_first:
            edit(child)
            del child
        for number in range(3, 60):
            session.get(Show, number)
        assert len(session.identity_map) < 20
        if not is_edited_first:
            edit(child)

    assert theatre.versions()[:2] == [2, 1]


def test_an_async_session_advances_the_version(theatre):
    async def book_twice():
        engine = create_async_engine(theatre.shop.engine.url.set(drivername="sqlite+aiosqlite"))
        make_sqlite_safe(engine.sync_engine)
        sessions = async_sessionmaker(engine, expire_on_commit=False)
        theatre.shop.new_outbox().attach(sessions)
        async with sessions() as session:
            show = await session.get(Show, 2)
            session.add(Seat(id=2, show_id=2))
            edit(await session.get(Extra, 1))
            await session.commit()
        await engine.dispose()
        return show.version

    assert asyncio.run(book_twice()) == 2
    assert theatre.versions() == [2, 2]


class Base(orm.DeclarativeBase):
    pass


class Comment(Base):
    __tablename__ = f"{PREFIX}_comment"
    __table_args__ = (
        sa.ForeignKeyConstraint(
            ["blog", "number"], [f"{PREFIX}_post.blog", f"{PREFIX}_post.number"]
        ),
    )
    id = orm.mapped_column(sa.Integer, primary_key=True)
    blog = orm.mapped_column(sa.Integer)
    number = orm.mapped_column(sa.Integer)


class Post(Base, Versioned, AggregateRoot, name="test.post"):
    __tablename__ = f"{PREFIX}_post"
    blog = orm.mapped_column(sa.Integer, primary_key=True)
    number = orm.mapped_column(sa.Integer, primary_key=True)
    edits = orm.mapped_column(sa.Integer, default=0, onupdate=itertools.count(1).__next__)
    comments = orm.relationship(Comment, cascade="all, delete-orphan")

    @property
    def id(self):
        return f"{self.blog}-{self.number}"


class Page(Base):
    __tablename__ = f"{PREFIX}_page"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    draft_id = orm.mapped_column(sa.ForeignKey(f"{PREFIX}_draft.id"))


class Draft(Base, AggregateRoot, name="test.draft"):
    __tablename__ = f"{PREFIX}_draft"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    tag = orm.mapped_column(sa.String(32), nullable=False)
    pages = orm.relationship(Page, cascade="all, delete-orphan")
    __mapper_args__ = {  # noqa: RUF012
        "version_id_col": tag,
        "version_id_generator": lambda _: uuid.uuid4().hex,
    }


@pytest.fixture
def sessions(any_shop):
    Base.metadata.create_all(any_shop.engine)
    yield any_shop.sessions
    Base.metadata.drop_all(any_shop.engine)


def test_only_the_version_of_the_row_with_a_composite_key_changes(sessions):
    with sessions.begin() as session:
        session.add_all([Post(blog=1, number=1), Post(blog=1, number=2)])
    with sessions.begin() as session:
        session.add(Comment(blog=1, number=2))

    with sessions() as session:
        query = sa.select(Post.version, Post.edits).order_by(Post.number)
        assert session.execute(query).all() == [(1, 0), (2, 0)]


def test_a_version_that_is_not_a_counter_comes_from_its_generator(sessions):
    with sessions.begin() as session:
        session.add(Draft(id=1))
    with sessions.begin() as session:
        before = session.scalar(sa.select(Draft.tag))
        session.add(Page(draft_id=1))

    with sessions() as session:
        assert session.scalar(sa.select(Draft.tag)) != before
