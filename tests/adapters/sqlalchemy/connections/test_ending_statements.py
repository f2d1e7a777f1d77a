"""SQL that ends a transaction or a savepoint cannot separate changes from their events."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from pragmatic_ddd import Job
from pragmatic_ddd.errors import OutboxStoreError, UnitOfWorkError
from pragmatic_ddd_app import Application, Router, enqueue, record_event
from pragmatic_ddd_sqlalchemy.handler_transaction.joined_unit_of_work import JoinedUnitOfWork
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import Happened, Line, Order, OrderPaid, order_table
from tests.support.sqlalchemy.shop import shop_on
from tests.support.sqlalchemy.statements import statements_of

__all__ = ["any_shop", "shop"]

MARK_PAID = sa.text(f"UPDATE {order_table.name} SET paid = TRUE")


class SendReceipt(Job, name="test.ending_statements.send_receipt"):
    pass


def flush_an_event(session):
    session.get_one(Order, "o1").pay()
    session.flush()


def record_a_message(session):
    session.connection().execute(MARK_PAID)
    record_event(session, session.get_one(Line, "o1-1"), Happened(aggregate_id="o1-1"))


def record_an_event(session):
    session.connection().execute(MARK_PAID)
    record_event(session, session.get_one(Order, "o1"), OrderPaid(aggregate_id="o1"))


every_change = pytest.mark.parametrize(
    "change", [flush_an_event, record_a_message, record_an_event]
)


def run(session, sql):
    session.connection().exec_driver_sql(sql)  # without an autoflush


def assert_unchanged(shop):
    assert shop.rows() == ["order.placed"]
    assert shop.orders() == {"o1": (False, 1)}


@every_change
def test_a_commit_statement_is_rejected_while_events_or_jobs_wait(any_shop, change):
    any_shop.place("o1")
    with any_shop.sessions() as session:
        change(session)
        with pytest.raises(UnitOfWorkError, match=r"Call Session.commit\(\) first"):
            run(session, "COMMIT")
        session.rollback()

    assert_unchanged(any_shop)


@pytest.mark.service("mariadb")
@every_change
def test_ddl_on_mysql_is_rejected_until_the_session_has_committed(change):
    ddl = "DROP TABLE IF EXISTS no_such_table"
    with shop_on("mariadb") as shop, shop.sessions() as session:
        shop.place("o1")
        change(session)
        with pytest.raises(UnitOfWorkError, match="DDL on MySQL"):
            run(session, ddl)
        assert_unchanged(shop)

        session.commit()
        run(session, ddl)

        assert len(shop.rows()) == 2


@pytest.fixture
def app(tmp_path):
    metadata = sa.MetaData()
    engine = sa.create_engine(f"sqlite:///{tmp_path}/jobs.db", poolclass=sa.NullPool)
    router = Router()

    @router.subscriber("receipts")
    def send_receipt(job: SendReceipt) -> None:
        pass

    app = Application.service("receipts", engine, metadata=metadata, routers=[router], roles=[])
    metadata.create_all(engine)
    return app


def count_jobs(app):
    with app.session() as session:
        return session.scalar(sa.text("SELECT count(*) FROM outbox_message"))


def test_a_commit_statement_is_rejected_while_a_job_waits(app):
    with app.session() as session, session.begin():
        enqueue(session, SendReceipt())
        with pytest.raises(UnitOfWorkError, match="jobs, events or timers"):
            run(session, "COMMIT")


def test_a_commit_statement_runs_after_the_savepoint_of_a_job_was_rolled_back(app):
    with app.session() as session:
        run(session, "BEGIN")
        savepoint = session.begin_nested()
        enqueue(session, SendReceipt())
        savepoint.rollback()
        run(session, "COMMIT")

    assert count_jobs(app) == 0


def test_a_job_is_stored_after_a_joined_command_has_released_the_lock_of_sqlite(app):
    with app.session() as session, session.begin():
        enqueue(session, SendReceipt())
        with statements_of(sa.Engine) as statements, JoinedUnitOfWork(session):
            session.execute(sa.select(1))

    assert "ROLLBACK" in statements
    assert count_jobs(app) == 1


@every_change
def test_nothing_is_committed_after_a_rollback_statement(any_shop, change):
    any_shop.place("o1")
    with any_shop.sessions() as session:
        change(session)
        run(session, "/* undo */ rollback")
        session.add(Order.place("o2"))
        with pytest.raises(OutboxStoreError, match=r"call Session.rollback\(\)"):
            session.commit()
        assert_unchanged(any_shop)

        session.rollback()
        change(session)
        session.commit()

    assert len(any_shop.rows()) == 2


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("statement", ["ROLLBACK", "ABORT", "ROLLBACK AND CHAIN"])
def test_asyncpg_commits_nothing_after_a_rollback_statement(statement):
    async def pay(shop):
        url = shop.engine.url.set(drivername="postgresql+asyncpg")
        sessions = async_sessionmaker(create_async_engine(url, poolclass=sa.NullPool))
        shop.new_outbox().attach(sessions)
        async with sessions.begin() as session:
            await session.run_sync(flush_an_event)
            await session.execute(sa.text(statement))

    with shop_on("postgresql") as shop:
        shop.place("o1")
        with pytest.raises(OutboxStoreError, match="a ROLLBACK statement"):
            asyncio.run(pay(shop))
        assert_unchanged(shop)


def test_a_rollback_statement_without_events_does_not_fail_the_commit(any_shop):
    any_shop.place("o1")
    with any_shop.sessions.begin() as session:
        session.execute(MARK_PAID)
        run(session, "ROLLBACK")

    assert_unchanged(any_shop)


@pytest.mark.parametrize(
    "statement", ["ROLLBACK TO mine", "ROLLBACK TRANSACTION\nTO SAVEPOINT mine"]
)
def test_a_rollback_to_a_savepoint_keeps_the_earlier_events(shop, statement):
    shop.place("o1")
    with shop.sessions.begin() as session:
        flush_an_event(session)
        run(session, "SAVEPOINT mine")
        run(session, statement)

    assert shop.rows() == ["order.placed", "order.paid"]


def test_a_failed_release_of_a_savepoint_fails_the_commit(shop):
    shop.place("o1")
    with shop.sessions() as session:
        savepoint = session.begin_nested()
        flush_an_event(session)
        # SQLite cannot release a savepoint while a statement that writes has unread rows.
        cursor = session.connection().connection.cursor()
        cursor.execute(f"UPDATE {order_table.name} SET paid = 1 RETURNING id")
        with pytest.raises(DBAPIError, match="cannot release savepoint"):
            savepoint.commit()
        savepoint.rollback()
        cursor.close()

        with pytest.raises(OutboxStoreError, match="could not be released"):
            session.commit()

    assert_unchanged(shop)


def test_a_failed_rollback_to_a_savepoint_fails_the_commit(shop):
    shop.place("o1")
    with shop.sessions() as session:
        run(session, "SAVEPOINT mine")
        savepoint = session.begin_nested()
        flush_an_event(session)
        run(session, "RELEASE SAVEPOINT mine")  # it also releases the session's
        with pytest.raises(DBAPIError, match="no such savepoint"):
            savepoint.rollback()

        with pytest.raises(OutboxStoreError, match="could not be released or rolled back"):
            session.commit()

    assert_unchanged(shop)


def test_a_failed_release_in_sql_text_does_not_fail_the_commit(shop):
    shop.place("o1")
    with shop.sessions.begin() as session:
        flush_an_event(session)
        with pytest.raises(DBAPIError):
            run(session, "RELEASE SAVEPOINT missing")

    assert shop.rows() == ["order.placed", "order.paid"]
