"""``attach`` with every kind of session factory, with session classes and with engines."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyUnitOfWork,
    SqlAlchemyUnitsOfWork,
    create_sqlite_engine,
    make_sqlite_safe,
)
from tests.support.sqlalchemy.models import Line, Order, order_table
from tests.support.sqlalchemy.shop import RecordingEagerPath, sqlite_shop


@pytest.fixture
def shop(tmp_path):
    with sqlite_shop(tmp_path) as shop:
        yield shop


def place(session, order_id="o1"):
    with session:
        session.add(Order.place(order_id))
        session.commit()


def test_a_scoped_session_stores_events(shop):
    sessions = scoped_session(sessionmaker(shop.engine))
    shop.outbox.attach(sessions)

    place(sessions())

    assert shop.rows() == ["order.placed"]
    assert len(shop.eager.announced) == 1


def test_a_session_subclass_stores_events_and_its_base_class_does_not(shop):
    class Own(Session):
        pass

    shop.outbox.attach(Own)

    place(Own(shop.engine), "o1")
    with pytest.raises(UnitOfWorkError, match="the session has no outbox attached"):
        place(Session(shop.engine), "o2")

    assert [place[:2] for place in shop.places()] == [("order.placed", "o1")]


def _own_async_class(engine):
    own = type("Own", (AsyncSession,), {})
    return own, lambda: own(engine)


def _itself(factory):
    return factory, factory


@pytest.mark.parametrize(
    "create",
    [
        lambda engine: _itself(async_scoped_session(async_sessionmaker(engine), lambda: 1)),
        lambda engine: _itself(sessionmaker(engine, class_=AsyncSession)),
        lambda engine: (engine, lambda: AsyncSession(engine)),
        _own_async_class,
    ],
    ids=["scoped", "sessionmaker", "engine", "subclass"],
)
def test_async_sessions_store_events_once_although_attached_twice(shop, create):
    async def main():
        engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
        make_sqlite_safe(engine.sync_engine)
        target, sessions = create(engine)
        shop.new_outbox().attach(target)
        shop.outbox.attach(target)
        async with sessions() as session:
            session.add(Order.place("o1"))
            await session.commit()
        await engine.dispose()

    asyncio.run(main())

    assert shop.rows() == ["order.placed"]


@pytest.mark.parametrize("wrong", [Session, AsyncSession, scoped_session(Session), "sqlite://"])
def test_a_target_that_identifies_no_sessions_is_rejected(shop, wrong):
    with pytest.raises(TypeError, match="sessions must be a sessionmaker"):
        shop.outbox.attach(wrong)


def test_attaching_again_replaces_the_outbox_from_the_next_transaction(shop):
    first, shop.eager = shop.eager, RecordingEagerPath()
    with shop.sessions() as session:
        session.add(Order.place("o1"))
        shop.new_outbox().attach(shop.sessions)
        session.commit()
        session.get_one(Order, "o1").pay()
        session.commit()

    assert shop.rows() == ["order.placed", "order.paid"]
    assert (first.announced_types, shop.eager.announced_types) == (
        ["test.order.placed"],
        ["test.order.paid"],
    )


class Routing(Session):
    def get_bind(self, *_, **__):
        return self.info["engine"]


@pytest.mark.parametrize(
    "create",
    [
        Session,
        lambda engine: sessionmaker(engine)(),
        lambda engine: Session(engine.execution_options(logging_token="view")),
        lambda engine: Session(binds=dict.fromkeys((Order, Line), engine)),
        lambda engine: Routing(info={"engine": engine}),
    ],
    ids=["plain", "sessionmaker", "view", "binds", "get_bind"],
)
def test_every_session_on_an_attached_engine_stores_events(shop, create, caplog):
    shop.outbox.attach(shop.engine)

    place(create(shop.engine))

    assert shop.rows() == ["order.placed"]
    assert len(shop.eager.announced) == 1
    assert not caplog.records


def test_a_session_on_a_connection_of_an_attached_engine_stores_events(shop):
    shop.outbox.attach(shop.engine)

    with shop.engine.begin() as connection:
        place(Session(connection))

    assert shop.rows() == ["order.placed"]


def test_the_first_call_of_a_plain_session_may_be_any_that_saves(shop):
    shop.outbox.attach(shop.engine)

    with Session(shop.engine) as session:
        session.merge(Order.place("o1"))
        session.commit()
    with Session(shop.engine) as session, pytest.raises(UnitOfWorkError, match="would lose"):
        session.bulk_save_objects([Order.place("o2")])

    assert shop.rows() == ["order.placed"]


def test_a_plain_session_serves_a_unit_of_work_and_a_recorder(shop):
    shop.outbox.attach(shop.engine)
    shop.outbox.recorder(Session(shop.engine))

    for order_id, work in enumerate(
        [
            SqlAlchemyUnitOfWork(Session(shop.engine)),
            SqlAlchemyUnitsOfWork(sessionmaker(shop.engine))(),
        ]
    ):
        with work:
            work.add(Order.place(str(order_id)))
            work.commit()

    assert shop.rows() == ["order.placed", "order.placed"]


def test_an_aggregate_loaded_before_the_engine_was_attached_stores_its_events(shop):
    shop.place("o1")
    with Session(shop.engine, expire_on_commit=False) as session:
        order = session.get_one(Order, "o1")
        session.commit()
        shop.outbox.attach(shop.engine)
        order.pay()
        session.commit()

    assert shop.rows() == ["order.placed", "order.paid"]


def test_other_engines_and_sessions_that_opt_out_keep_their_events(shop, tmp_path):
    shop.outbox.attach(shop.engine)
    other = create_sqlite_engine(tmp_path / "other.db")
    order_table.metadata.create_all(other)

    with Session(other) as session:
        session.add(Order.place("o1"))
        with pytest.raises(UnitOfWorkError, match="no outbox attached"):
            session.commit()
    for engine in (other, shop.engine):
        session = Session(engine, info={"pragmatic_ddd.handles_events": True})
        with session, session.begin():
            session.add(order := Order.place("o1"))
        assert len(order.triggered_events) == 1
    with Session(shop.engine) as session:
        assert session.scalar(sa.select(sa.func.count()).select_from(order_table)) == 1
    other.dispose()

    assert shop.rows() == []


def test_a_commit_listener_added_after_the_engine_was_attached_may_raise_events(shop):
    shop.outbox.attach(shop.engine)
    sessions = sessionmaker(shop.engine)
    sa.event.listen(sessions, "before_commit", lambda session: session.get_one(Order, "o1").pay())

    place(sessions())

    assert shop.rows() == ["order.placed", "order.paid"]
