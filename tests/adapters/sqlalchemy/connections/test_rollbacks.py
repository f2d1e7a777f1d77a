"""A transaction that the server has rolled back stores no events, even if the error is ignored."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import OutboxStoreError
from tests.support.sqlalchemy.databases import shop
from tests.support.sqlalchemy.models import Order, line_table, order_table
from tests.support.sqlalchemy.shop import Shop, shop_on

__all__ = ["shop"]

_WITHIN_SECONDS = 20.0

on_mariadb = pytest.mark.service("mariadb")
on_postgresql = pytest.mark.service("postgresql")


@pytest.fixture
def mariadb_shop() -> Iterator[Shop]:
    with shop_on("mariadb") as shop:
        shop.place("o1", "o2", "o3")
        yield shop


@contextlib.contextmanager
def _deadlock(shop: Shop) -> Iterator[Callable[[], None]]:
    """Lock o2 in a large transaction. Yield a function that makes it wait for the lock on o1."""
    connection = shop.engine.connect()
    transaction = connection.begin()
    # InnoDB rolls back the transaction that has changed the fewest rows: not this one.
    connection.execute(
        sa.insert(line_table),
        [{"id": f"l{n}", "order_id": "o2", "quantity": n} for n in range(100)],
    )
    connection.execute(sa.update(order_table).where(order_table.c.id == "o2").values(updates=1))

    def lock_the_other() -> None:
        connection.execute(sa.update(order_table).where(order_table.c.id == "o1").values(updates=1))

    thread = threading.Thread(target=lock_the_other)
    try:
        yield thread.start
    finally:
        if thread.ident is not None:
            thread.join(_WITHIN_SECONDS)
        transaction.rollback()
        connection.close()


def _lock_o2(session: Session) -> None:
    session.execute(sa.select(order_table).where(order_table.c.id == "o2").with_for_update())


def _commit_is_refused(session: Session) -> None:
    session.get_one(Order, "o3").pay()
    with pytest.raises(OutboxStoreError, match="rolled back the entire transaction"):
        session.commit()


def _write_without_events(session: Session) -> None:
    """Change a row that belongs to no aggregate with events."""
    session.execute(sa.update(order_table).where(order_table.c.id == "o3").values(paid=True))


def _it_can_be_repeated(shop: Shop, session: Session) -> None:
    session.rollback()
    assert shop.rows() == ["order.placed"] * 3
    assert shop.orders() == dict.fromkeys(("o1", "o2", "o3"), (False, 1))

    session.get_one(Order, "o1").pay()
    session.commit()
    assert shop.rows() == ["order.placed"] * 3 + ["order.paid"]


@on_mariadb
def test_a_deadlock_in_a_savepoint_rolls_back_the_whole_transaction(mariadb_shop: Shop) -> None:
    with mariadb_shop.sessions() as session:
        with _deadlock(mariadb_shop) as begin:
            session.get_one(Order, "o1").pay()
            session.flush()
            # The savepoint is gone as well, so that its rollback fails.
            begin()
            with pytest.raises(OperationalError), session.begin_nested():
                _lock_o2(session)
            _commit_is_refused(session)
        _it_can_be_repeated(mariadb_shop, session)


@on_mariadb
def test_a_swallowed_deadlock_rolls_back_the_whole_transaction(mariadb_shop: Shop) -> None:
    with mariadb_shop.sessions() as session:
        with _deadlock(mariadb_shop) as begin:
            session.get_one(Order, "o1").pay()
            session.flush()
            begin()
            with pytest.raises(OperationalError):
                _lock_o2(session)
            _commit_is_refused(session)
        _it_can_be_repeated(mariadb_shop, session)


@on_mariadb
def test_a_swallowed_deadlock_is_reported_even_without_events(
    mariadb_shop: Shop,
) -> None:
    with mariadb_shop.sessions() as session:
        with _deadlock(mariadb_shop) as begin:
            session.execute(
                sa.update(order_table).where(order_table.c.id == "o1").values(paid=True)
            )
            begin()
            with pytest.raises(OperationalError):
                _lock_o2(session)
            _write_without_events(session)
            with pytest.raises(OutboxStoreError, match="rolled back the entire transaction"):
                session.commit()
        _it_can_be_repeated(mariadb_shop, session)


@on_postgresql
def test_a_commit_that_postgresql_would_roll_back_raises() -> None:
    with shop_on("postgresql") as shop:
        shop.place("o1")
        with shop.sessions() as session:
            _write_without_events(session)
            with pytest.raises(IntegrityError):
                session.execute(sa.insert(order_table).values(id="o1", paid=True, version=1))
            with pytest.raises(OutboxStoreError, match="has already ended it"):
                session.commit()

            session.rollback()
            session.get_one(Order, "o1").pay()
            session.commit()
        assert shop.rows() == ["order.placed", "order.paid"]


@on_postgresql
def test_the_commit_succeeds_after_an_error_in_a_rolled_back_savepoint() -> None:
    with shop_on("postgresql") as shop:
        shop.place("o1")
        with shop.sessions() as session:
            session.execute(sa.update(order_table).values(paid=True))
            with pytest.raises(IntegrityError), session.begin_nested():
                session.execute(sa.insert(order_table).values(id="o1", paid=True, version=1))
            session.commit()
        assert shop.orders() == {"o1": (True, 2)}


@on_mariadb
def test_a_lock_timeout_rolls_back_only_one_statement(mariadb_shop: Shop) -> None:
    with mariadb_shop.sessions() as other, mariadb_shop.sessions() as session:
        _lock_o2(other)
        session.get_one(Order, "o1").pay()
        session.flush()
        with pytest.raises(OperationalError):
            session.execute(
                sa.select(order_table).where(order_table.c.id == "o2").with_for_update(nowait=True)
            )
        session.commit()

    assert mariadb_shop.rows() == ["order.placed"] * 3 + ["order.paid"]
    assert mariadb_shop.orders()["o1"] == (True, 2)


def test_a_rollback_by_sqlite_leaves_no_event(shop: Shop) -> None:
    shop.place("o1")
    with shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.flush()
        with pytest.raises(IntegrityError):
            session.execute(
                sa.insert(order_table)
                .prefix_with("OR ROLLBACK")
                .values(id="o1", paid=True, version=1)
            )
        with pytest.raises(OutboxStoreError, match="rolled back the entire transaction"):
            session.commit()

    assert shop.rows() == ["order.placed"]
    assert shop.orders() == {"o1": (False, 1)}


def test_a_rollback_by_sqlite_is_reported_even_without_events(shop: Shop) -> None:
    shop.place("o1")
    with shop.sessions() as session:
        session.execute(sa.update(order_table).values(paid=True))
        with pytest.raises(IntegrityError):
            session.execute(
                sa.insert(order_table)
                .prefix_with("OR ROLLBACK")
                .values(id="o1", paid=True, version=1)
            )
        with pytest.raises(OutboxStoreError, match="rolled back the entire transaction"):
            session.commit()

    assert shop.orders() == {"o1": (False, 1)}


@pytest.mark.parametrize("level", ["SERIALIZABLE", "AUTOCOMMIT"])
def test_an_error_before_begin_on_another_sqlite_database_does_not_fail_the_commit(
    shop: Shop, tmp_path: Path, level: str
) -> None:
    other = sa.create_engine(
        f"sqlite:///{tmp_path}/other.db", isolation_level=level, poolclass=sa.NullPool
    )
    notes = sa.Table("notes", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    notes.create(other)

    with shop.sessions(binds={notes: other}) as session:
        with pytest.raises(OperationalError):
            session.execute(sa.select(notes).where(sa.text("missing = 1")))
        session.execute(sa.insert(notes).values(id=1))
        session.commit()

        assert session.scalars(sa.select(notes)).all() == [1]


@on_postgresql
def test_committing_an_aborted_connection_raises_after_its_session_has_ended() -> None:
    with shop_on("postgresql") as shop, shop.engine.connect() as connection:
        shop.place("o1")
        connection.begin()
        with shop.sessions(bind=connection) as session:
            session.get_one(Order, "o1").pay()
            session.commit()
        with pytest.raises(IntegrityError):
            connection.execute(sa.insert(order_table).values(id="o1", paid=True, version=1))

        with pytest.raises(OutboxStoreError, match="has already ended it"):
            connection.commit()


@on_postgresql
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_async_commit_fails_after_an_error_unless_a_savepoint_was_rolled_back(
    driver: str,
) -> None:
    twice = sa.insert(order_table).values(id="o1", paid=True, version=1)

    async def story(shop: Shop) -> None:
        url = shop.engine.url.set(drivername=f"postgresql+{driver}")
        sessions = async_sessionmaker(create_async_engine(url, poolclass=sa.NullPool))
        shop.new_outbox().attach(sessions)
        async with sessions() as session:
            with pytest.raises(IntegrityError):
                await session.execute(twice)
            with pytest.raises(OutboxStoreError, match="has already ended it"):
                await session.commit()
        async with sessions.begin() as session:
            with pytest.raises(IntegrityError):
                async with session.begin_nested():
                    await session.execute(twice)
            (await session.get_one(Order, "o1")).pay()

    with shop_on("postgresql") as shop:
        shop.place("o1")
        asyncio.run(story(shop))
        assert shop.rows() == ["order.placed", "order.paid"]
