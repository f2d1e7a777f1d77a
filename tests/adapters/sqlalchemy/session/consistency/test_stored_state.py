"""``stored_state`` gives change rules the aggregate as it was before the transaction."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import pragmatic_ddd_sqlalchemy as db
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem
from pragmatic_ddd.errors import BrokenRuleAggregateError, ConcurrencyError, UnitOfWorkError
from tests.adapters.sqlalchemy.theatre import Extra, Seat, Show, any_theatre, theatre
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.statements import statements_of

__all__ = ["any_shop", "any_theatre", "shop", "theatre"]


def title_rule(old_of=db.stored_state):
    return EntityRule(
        RuleItem(MessageCode("show.empty", "no seats"), lambda show: bool(show.seats)),
        RuleItem(
            MessageCode("show.title", "renamed"), change=lambda new, old: new.text == old.text
        ),
        old_of=old_of,
    )


def rename(show):
    show.text = "Macbeth"


def test_a_change_rule_rejects_an_autoflushed_change_on_one_connection(theatre):
    with theatre.shop.engine.connect() as connection, connection.begin():
        commands = CommandExecutor(
            lambda: db.SqlAlchemyUnitOfWork(
                theatre.shop.sessions(bind=connection, join_transaction_mode="create_savepoint")
            )
        )
        command = {"aggregate": lambda work: work.get(Show, 1), "rule": title_rule()}

        assert not commands.try_execute(**command, logic=rename).is_satisfied
        with pytest.raises(BrokenRuleAggregateError, match="renamed"):
            commands.execute(**command, logic=rename)
        commands.execute(**command, logic=lambda show: show.seats.append(Seat(id=2)))

    assert theatre.versions() == [2, 1]


def test_the_stored_state_has_none_of_the_changes_of_the_transaction(any_theatre):
    for is_flushed in (False, True):
        with any_theatre.work() as work:
            show = work.get(Show, 1)
            [seat], [_], poster = show.seats, show.tags, show.poster
            seat.extras.clear()
            show.tags.clear()
            show.seats.append(Seat(id=2))
            show.text = seat.text = poster.text = "changed"
            if is_flushed:
                work.session.flush()

            old = db.stored_state(show)
            work.session.flush()

            assert (old.text, old.version, old.poster.text) == ("Hamlet", 1, "")
            assert [(seat.text, len(seat.extras)) for seat in old.seats] == [("", 1)]
            assert len(old.tags) == 1
            assert db.stored_state(show) is old


def test_a_new_aggregate_has_no_stored_state(theatre):
    show = Show(id=3, seats=[Seat(id=2)])
    assert db.stored_state(show) is None
    with theatre.work() as work:
        work.add(show)
        work.session.flush()
        assert db.stored_state(show) is None
        work.register(show, logic=rename, rule=title_rule())
        work.commit()
        with work.session.begin():
            assert db.stored_state(show).text == "Macbeth"


def wrapped(show):
    return db.stored_state(show)


@pytest.mark.parametrize("old_of", [db.stored_state, wrapped])
def test_a_change_rule_checks_an_aggregate_from_an_earlier_command(theatre, old_of):
    commands, rule = CommandExecutor(theatre.work), title_rule(old_of)
    show = commands.execute(Show(id=3, seats=[Seat(id=2)]), rule=rule)

    commands.execute(show, lambda show: show.seats.append(Seat(id=3)), rule=rule)
    assert not commands.try_execute(show, rename, rule=rule).is_satisfied
    with pytest.raises(BrokenRuleAggregateError, match="renamed"):
        commands.execute(show, rename, rule=rule)

    assert theatre.versions() == [1, 1, 2]


def test_the_number_of_queries_does_not_grow_with_the_children(theatre):
    def count_queries():
        with theatre.work() as work:
            show = work.get(Show, 1)
            with statements_of(theatre.shop.engine) as statements:
                assert all(seat.extras for seat in db.stored_state(show).seats)
        return len(statements)

    with_one_seat = count_queries()
    with theatre.shop.sessions.begin() as session:
        session.add_all(Seat(id=n, show_id=1, extras=[Extra(id=n)]) for n in range(2, 6))

    assert count_queries() == with_one_seat


FULL_POOL = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 1}


def test_a_read_after_a_flush_does_not_wait_for_a_full_pool(any_theatre):
    engine = db.make_sqlite_safe(sa.create_engine(any_theatre.shop.engine.url, **FULL_POOL))
    opened = []
    sa.event.listen(engine, "connect", lambda *_: opened.append(1))
    sa.event.listen(engine, "close", lambda *_: opened.pop())
    try:
        with any_theatre.shop.attached(sessionmaker(engine))() as session:
            rename(show := session.get_one(Show, 1))
            session.flush()

            assert db.stored_state(show).text == "Hamlet"
            assert len(opened) == 1
    finally:
        engine.dispose()


def test_an_async_session_reads_past_a_flush(theatre):
    async def old_title():
        url = theatre.shop.engine.url.set(drivername="sqlite+aiosqlite")
        engine = create_async_engine(url, poolclass=sa.AsyncAdaptedQueuePool, **FULL_POOL)
        db.make_sqlite_safe(engine.sync_engine)
        theatre.shop.new_outbox().attach(sessions := async_sessionmaker(engine))
        try:
            async with sessions() as session:
                rename(show := await session.get_one(Show, 1))
                await session.flush()
                return (await session.run_sync(lambda _: db.stored_state(show))).text
        finally:
            await engine.dispose()

    assert asyncio.run(old_title()) == "Hamlet"


@pytest.mark.parametrize("old_of", [db.stored_state, wrapped])
def test_a_dry_run_treats_a_flushed_new_aggregate_as_new(theatre, old_of):
    with theatre.work() as work:
        work.add(show := Show(id=3, seats=[Seat(id=2)]))
        work.session.flush()
        work.register(show, logic=rename, rule=title_rule(old_of))

        assert work.try_commit().is_satisfied


@pytest.mark.parametrize("statement", [sa.update(Show).values(version=2), sa.delete(Show)])
def test_a_stale_aggregate_is_a_conflict(theatre, statement):
    with theatre.shop.sessions(expire_on_commit=False) as session:
        show = session.get_one(Show, 2)
        session.commit()
        with theatre.shop.engine.begin() as connection:
            connection.execute(statement)

        with pytest.raises(ConcurrencyError):
            db.stored_state(show)


def test_a_flush_on_a_bound_connection_is_an_error(theatre):
    with (
        theatre.shop.engine.connect() as connection,
        theatre.shop.sessions(bind=connection) as session,
    ):
        rename(show := session.get_one(Show, 1))
        session.flush()

        with pytest.raises(UnitOfWorkError, match="before the first flush"):
            db.stored_state(show)


def test_an_aggregate_outside_an_outbox_session_is_an_error(theatre):
    with Session(theatre.shop.engine) as session:
        show = session.get_one(Show, 1)
        with pytest.raises(UnitOfWorkError, match="session with an outbox"):
            db.stored_state(show)
    with pytest.raises(UnitOfWorkError, match="session with an outbox"):
        db.stored_state(show)
    with pytest.raises(TypeError, match="aggregate"):
        db.stored_state(Seat(id=1))
