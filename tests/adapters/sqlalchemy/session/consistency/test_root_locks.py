"""A unit of work advances the version of a root whose children change."""

import asyncio
import gc

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy import make_sqlite_safe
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
from tests.support.sqlalchemy.statements import statements_of

__all__ = ["any_shop", "any_theatre", "shop", "theatre"]


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_inside_an_aggregate_advances_its_version(theatre, change, flush):
    with theatre.work() as work:
        CHANGES[change](work.get(Show, 1), work.session)
        gc.collect(0)
        if flush:
            work.session.flush()
        work.commit()

    assert theatre.versions() == [2, 1]
    assert theatre.versions(Venue) == [1]


@pytest.mark.parametrize("change", NO_CHANGES)
def test_an_unchanged_aggregate_keeps_its_version(theatre, change):
    with theatre.work() as work:
        show = work.get(Show, 1)
        work.register(show, logic=lambda show: NO_CHANGES[change](show, work.session))
        work.commit()

    assert theatre.versions() == [1, 1]


def test_an_aggregate_that_refers_to_a_changed_one_keeps_its_version(theatre):
    with theatre.work() as work:
        venue = work.get(Venue, 1)
        edit(venue.shows[0])
        edit(venue.sold_seats[0])
        work.add(Show(id=3, venue=venue, seats=[Seat(id=2)]))
        work.commit()

    assert theatre.versions() == [2, 1, 1]
    assert theatre.versions(Venue) == [1]


def test_a_child_without_its_cascading_parent_belongs_to_its_other_parent(theatre):
    with theatre.shop.engine.begin() as connection:
        connection.execute(sa.update(Seat).values(show_id=None))
    with theatre.work() as work:
        edit(work.get(Venue, 1).sold_seats[0])
        work.commit()

    assert theatre.versions(Venue) == [2]


def test_a_root_that_was_never_loaded_advances(theatre):
    with theatre.work() as work:
        edit(work.session.get(Extra, 1))
        work.commit()

    assert theatre.versions() == [2, 1]


def test_a_root_without_a_version_is_not_loaded_for_its_child(theatre):
    with theatre.shop.sessions.begin() as session:
        session.add(GuestBook(id=1))
    with theatre.work() as work, statements_of(theatre.shop.engine) as statements:
        work.session.add(Entry(id=1, guest_book_id=1))
        work.commit()

    assert [statement.split()[0] for statement in statements] == ["BEGIN", "INSERT"]


def test_moving_a_child_advances_both_roots(theatre):
    with theatre.work() as work:
        work.session.get(Seat, 1).show_id = 2
        work.commit()

    assert theatre.versions() == [2, 2]


def test_a_command_that_changes_its_root_needs_no_further_statement(theatre):
    with theatre.work() as work:
        show = work.get(Show, 1)
        seat, remark, _ = show.seats[0], show.remarks[0], show.poster
        with statements_of(theatre.shop.engine) as statements:
            edit(seat)
            work.session.flush()
            edit(show)
            work.session.flush()
            edit(remark)
            work.commit()

    assert [statement.split()[0] for statement in statements] == ["UPDATE"] * 3
    assert theatre.versions() == [2, 1]


def test_a_removed_aggregate_is_deleted_with_its_changed_children(theatre):
    with theatre.work() as work:
        show = work.get(Show, 1)
        edit(show.seats[0])
        work.session.flush()
        work.remove(show)
        work.commit()

    assert theatre.versions() == [1]


@pytest.mark.parametrize(("end", "version"), [("commit", 2), ("rollback", 1), (None, 2)])
def test_a_change_in_a_savepoint_counts_unless_it_is_rolled_back(theatre, end, version):
    with theatre.work() as work:
        show = work.get(Show, 1)
        savepoint = work.session.begin_nested()
        edit(show.seats[0])
        work.session.flush()
        if end is not None:
            getattr(savepoint, end)()
        work.commit()

    assert theatre.versions() == [version, 1]


@pytest.mark.parametrize(("is_bulk_rolled_back", "version"), [(False, 3), (True, 2)])
def test_a_rollback_keeps_the_version_of_an_own_bulk_update(theatre, is_bulk_rolled_back, version):
    with theatre.work() as work:
        show = work.get(Show, 1)
        edit(show.seats[0])
        outer = work.session.begin_nested()
        work.session.execute(sa.update(Show).filter_by(id=1).values(text="Othello"))
        inner = work.session.begin_nested()
        edit(show)
        inner.rollback()
        if is_bulk_rolled_back:
            outer.rollback()
        work.commit()

    assert theatre.versions() == [version, 1]


def book_concurrently(theatre):
    with theatre.work() as work:
        work.get(Show, 1).seats.append(Seat(id=3))
        work.commit()


@pytest.mark.parametrize(
    "any_shop",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("postgresql", "mariadb")],
    indirect=True,
)
def test_the_second_of_two_concurrent_child_changes_fails(any_theatre):
    with any_theatre.work() as work:
        [seat] = work.session.scalars(sa.select(Show).filter_by(id=1)).one().seats
        gc.collect()
        book_concurrently(any_theatre)
        edit(seat)
        with pytest.raises(ConcurrencyError):
            work.commit()

    assert any_theatre.versions() == [2, 1]


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("any_shop", ["postgresql"], indirect=True)
def test_a_savepoint_rollback_does_not_hide_a_concurrent_change(any_theatre):
    with any_theatre.work() as work:
        show = work.get(Show, 1)
        show.seats.append(Seat(id=2))
        savepoint = work.session.begin_nested()
        edit(show)
        savepoint.rollback()
        book_concurrently(any_theatre)
        assert show.text == "Hamlet"
        with pytest.raises(ConcurrencyError):
            work.commit()


def test_an_async_unit_of_work_advances_the_version(theatre):
    async def book():
        engine = create_async_engine(theatre.shop.engine.url.set(drivername="sqlite+aiosqlite"))
        make_sqlite_safe(engine.sync_engine)
        sessions = async_sessionmaker(engine)
        theatre.shop.new_outbox().attach(sessions)
        async with AsyncUnitOfWork(sessions()) as work:
            work.register(await work.get(Show, 2), logic=lambda show: show.seats.append(Seat(id=2)))
            edit(await work.session.get(Extra, 1))
            await work.commit()
        await engine.dispose()

    asyncio.run(book())

    assert theatre.versions() == [2, 2]
