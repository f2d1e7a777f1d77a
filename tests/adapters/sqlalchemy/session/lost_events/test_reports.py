"""A commit that would leave out events is rejected."""

import asyncio
import contextlib
import gc
import weakref

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from tests.support.databases import EVERY_DATABASE
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import PREFIX, Order, metadata, outbox_message
from tests.support.sqlalchemy.shop import shop_on
from tests.support.sqlalchemy.statements import statements_of
from tests.support.warning_codes import warning_codes

__all__ = ["any_shop", "shop"]

_OPT_OUT = "create the session with info={'pragmatic_ddd.handles_events': True}"


@contextlib.contextmanager
def rejected(shop, *, remedy=_OPT_OUT):
    before = shop.orders()
    with pytest.raises(UnitOfWorkError) as raised:
        yield
    with shop.engine.begin():  # the connection's next user commits nothing either
        pass
    assert shop.orders() == before
    assert "test.order 'o" in str(raised.value)
    assert remedy in str(raised.value)


def insert(session):
    session.add(Order.place("o2"))


def update(session):
    session.get_one(Order, "o1").pay()


def change_a_child(session):
    session.get_one(Order, "o1").change_quantity(2)


def collect_without_a_change(session):
    session.get_one(Order, "o1").say_paid()


def delete(session):
    order = session.get_one(Order, "o1")
    order.say_paid()
    session.delete(order)


def merge(session):
    session.merge(Order.place("o2"))


def merge_all(session):
    if not hasattr(session, "merge_all"):
        pytest.skip("needs SQLAlchemy 2.1")
    session.merge_all(iter([Order.place("o2")]))


def bulk_save(session):
    session.bulk_save_objects(iter([Order.place("o2")]))


def expunge_after_flush(session):
    update(session)
    session.flush()
    session.expunge_all()


def release_a_savepoint(session):
    with session.begin_nested():
        update(session)
    session.begin_nested().rollback()


def commit_as_sql(session):
    update(session)
    session.flush()
    session.execute(sa.text("/* traced */ commit"))


@pytest.mark.parametrize(
    "route",
    [
        insert,
        update,
        change_a_child,
        collect_without_a_change,
        delete,
        merge,
        merge_all,
        bulk_save,
        expunge_after_flush,
        release_a_savepoint,
        commit_as_sql,
    ],
)
def test_a_session_without_an_outbox_is_rejected(shop, route):
    shop.place("o1")
    with rejected(shop), Session(shop.engine) as session:
        route(session)
        session.commit()


@pytest.mark.parametrize("ending", [Session.flush, Session.commit])
def test_a_connection_that_commits_for_such_a_session_is_rejected(any_shop, ending):
    with (
        rejected(any_shop),
        any_shop.engine.begin() as connection,
        Session(connection) as session,
    ):
        insert(session)
        ending(session)


def test_an_async_session_on_another_engine_is_rejected(shop):
    async def save():
        engine = create_async_engine(
            shop.engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool
        )
        async with AsyncSession(engine) as session, session.begin():
            insert(session)

    with rejected(shop):
        asyncio.run(save())


def test_an_aggregate_loaded_by_an_attached_session_is_rejected(shop):
    shop.place("o1")
    with shop.sessions() as session:
        order = session.get_one(Order, "o1")
    with rejected(shop), Session(shop.engine) as session, session.begin():
        session.add(order)
        order.pay()


@pytest.mark.parametrize("route", [insert, update, change_a_child, delete, merge, bulk_save])
@pytest.mark.parametrize("service", EVERY_DATABASE[1:])
def test_a_flush_in_autocommit_is_rejected_before_it_writes(service, route):
    with shop_on(service) as shop:
        shop.place("o1")
        engine = shop.engine.execution_options(isolation_level="AUTOCOMMIT")
        with statements_of(shop.engine) as statements, rejected(shop), Session(engine) as session:
            route(session)
            session.flush()

    assert not [text for text in statements if text.startswith(("INSERT", "UPDATE", "DELETE"))]


@pytest.mark.service("postgresql")
def test_a_connection_in_autocommit_is_usable_after_a_rejection():
    with shop_on("postgresql") as shop:
        engine = shop.engine.execution_options(isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            with rejected(shop), Session(connection) as session:
                insert(session)
                session.commit()
            with Session(connection) as session, session.begin():
                session.add(Order(id="without events", lines=[]))

        assert list(shop.orders()) == ["without events"]


def test_commit_as_sql_in_an_attached_session_is_rejected(any_shop):
    any_shop.place("o1")
    with (
        rejected(any_shop, remedy="Session.commit()"),
        any_shop.sessions() as session,
    ):
        commit_as_sql(session)


@pytest.mark.service("mariadb")
def test_an_implicit_commit_on_mysql_is_rejected():
    with (
        shop_on("mariadb") as shop,
        rejected(shop, remedy="DDL"),
        shop.sessions() as session,
    ):
        insert(session)
        session.flush()
        session.execute(sa.text("CREATE TEMPORARY TABLE scratch (id int)"))
        assert shop.orders() == {}
        session.execute(sa.text(f"DROP TABLE IF EXISTS {PREFIX}_missing"))


def drain_after_flush(session):
    order = session.get_one(Order, "o1")
    order.pay()
    session.flush()
    order.triggered_events.drain()


def roll_back(session):
    update(session)
    session.flush()
    session.rollback()


def roll_back_a_savepoint(session):
    savepoint = session.begin_nested()
    with session.begin_nested():
        update(session)
    savepoint.rollback()


def fail_in_a_savepoint(session):
    with pytest.raises(sa.exc.IntegrityError), session.begin_nested():
        session.add(Order.place("o1"))


def expunge_before_flush(session):
    update(session)
    session.expunge_all()


def opt_out(session):
    session.info["pragmatic_ddd.handles_events"] = True
    update(session)


def drain_before_the_connection_commits(session):
    order = Order.place("o2")
    with Session(session.connection()) as inner, inner.begin():
        inner.merge(order)
    order.triggered_events.drain()


def close_a_session_with_its_own_savepoint(session):
    with Session(session.connection(), join_transaction_mode="create_savepoint") as inner:
        update(inner)
        inner.flush()


@pytest.mark.parametrize(
    "route",
    [
        drain_after_flush,
        roll_back,
        roll_back_a_savepoint,
        fail_in_a_savepoint,
        expunge_before_flush,
        opt_out,
        drain_before_the_connection_commits,
        close_a_session_with_its_own_savepoint,
    ],
)
def test_a_commit_that_loses_nothing_is_not_reported(shop, caplog, route):
    shop.place("o1")
    with Session(shop.engine) as session:
        route(session)
        session.add(Order(id="without events", lines=[]))
        session.commit()

    assert warning_codes(caplog) == []
    assert "without events" in shop.orders()


def test_an_aggregate_moved_to_an_attached_session_is_not_reported(shop, caplog):
    order = Order.place("o1")
    with shop.sessions.begin() as attached, Session(shop.engine) as session, session.begin():
        session.connection()
        session.add(order)
        session.expunge(order)
        attached.add(order)

    assert warning_codes(caplog) == []
    assert len(shop.rows()) == 1


def test_a_session_that_drains_its_events_after_the_commit_must_say_so(shop, caplog):
    drained = []

    def place(**options):
        order = Order.place("o1")
        with Session(shop.engine, **options) as session, session.begin():
            sa.event.listen(
                session, "after_commit", lambda _: drained.extend(order.triggered_events.drain())
            )
            session.add(order)

    with rejected(shop):
        place()
    assert drained == []

    place(info={"pragmatic_ddd.handles_events": True})

    assert "o1" in shop.orders()
    assert len(drained) == 1
    assert warning_codes(caplog) == []


def test_a_database_without_an_outbox_is_not_affected(shop, caplog):
    """This suite sets ``pragmatic_ddd_allow_no_outbox``."""
    engine = sa.create_engine("sqlite://")
    metadata.create_all(engine)
    outbox_message.drop(engine)
    with Session(engine) as session, session.begin():
        insert(session)
    engine.dispose()

    assert warning_codes(caplog) == []
    assert not engine.dialect.dispatch.handle_error


def test_an_abandoned_session_releases_its_connection(shop):
    session = Session(shop.engine)
    insert(session)
    session.flush()
    reference = weakref.ref(session)
    del session
    gc.collect()

    assert reference() is None
    assert shop.engine.pool.checkedout() == 0


@pytest.mark.service("mariadb")
def test_a_two_phase_commit_of_a_connection_is_rejected():
    with (
        shop_on("mariadb") as shop,
        rejected(shop),
        shop.engine.connect() as connection,
        connection.begin_twophase(),
        Session(connection) as session,
    ):
        insert(session)
        session.commit()


@pytest.mark.service("mariadb")
def test_a_two_phase_session_is_rejected():
    with (
        shop_on("mariadb") as shop,
        rejected(shop),
        Session(shop.engine, twophase=True) as session,
    ):
        insert(session)
        session.commit()
