"""A call that discards changes warns only if it must guess which of them an event describes."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.support.sqlalchemy.databases import shop
from tests.support.sqlalchemy.models import Line, Order, line_table
from tests.support.warning_codes import warning_codes

__all__ = ["shop"]

GUESSED = ["ambiguous-refresh"]


def overwrite(session, statement):
    with session.no_autoflush:
        session.scalars(statement, execution_options={"populate_existing": True}).unique().all()


def overwriting(statement):
    return lambda session, _order: overwrite(session, statement)


def get_order(session, order):
    with session.no_autoflush:
        session.get(Order, order.id, populate_existing=True)


def query_with_lines(session, _order):
    query = session.query(Order).options(orm.joinedload(Order.lines))
    query.autoflush(False).populate_existing().all()  # SQLAlchemy's signature


ALIAS = orm.aliased(Order)
FOR_EVERYTHING = {
    "refresh": lambda session, order: session.refresh(order),
    "expire": lambda session, order: session.expire(order),
    "expire_all": lambda session, _order: session.expire_all(),
    "selectinload": overwriting(sa.select(Order).options(orm.selectinload(Order.lines))),
    "joinedload": overwriting(sa.select(Order).options(orm.joinedload(Order.lines))),
    "subqueryload": overwriting(sa.select(Order).options(orm.subqueryload(Order.lines))),
    "alias": overwriting(sa.select(ALIAS).options(orm.joinedload(ALIAS.lines))),
    "legacy query": query_with_lines,
}
FOR_THE_ROOT_ALONE = {
    "refresh paid": lambda session, order: session.refresh(order, ["paid"]),
    "expire paid": lambda session, order: session.expire(order, ["paid"]),
    "select order": overwriting(sa.select(Order)),
    "get order": get_order,
}
FOR_THE_CHILD = {
    "refresh line": lambda session, order: session.refresh(order.lines[0]),
    "expire line": lambda session, order: session.expire(order.lines[0]),
    "expire quantity": lambda session, order: session.expire(order.lines[0], ["quantity"]),
    "select line": overwriting(sa.select(Line)),
    "text": overwriting(sa.select(Line).from_statement(sa.text(str(sa.select(line_table))))),
    "returning": overwriting(sa.update(Line).values(order_id="o1").returning(Line)),
}
CALLS = FOR_EVERYTHING | FOR_THE_ROOT_ALONE | FOR_THE_CHILD
CHANGES = ["nothing", "root", "child", "root and child"]


@pytest.fixture(autouse=True)
def _forget_earlier_warnings():
    misuse.logged_at.clear()


@pytest.fixture
def session(shop):
    shop.place("o1")
    with shop.sessions() as session:
        yield session


def changed_order(session, changes):
    order = session.get_one(Order, "o1")
    (line,) = order.lines
    if "root" in changes:
        order.paid = True
    if "child" in changes:
        line.quantity = 7
    return order


@pytest.mark.parametrize("changes", CHANGES)
@pytest.mark.parametrize("call", CALLS)
def test_only_a_partial_discard_or_one_through_a_child_warns(session, caplog, call, changes):
    order = changed_order(session, changes)
    order.say_paid()

    CALLS[call](session, order)
    session.commit()

    is_partial = call in FOR_THE_ROOT_ALONE and changes == "root and child"
    is_through_child = call in FOR_THE_CHILD and "child" in changes
    assert warning_codes(caplog) == (GUESSED if is_partial or is_through_child else [])


@pytest.mark.parametrize("call", CALLS)
def test_a_program_that_flushes_first_is_quiet(shop, session, caplog, call):
    order = changed_order(session, "root and child")
    order.say_paid()

    session.flush()
    CALLS[call](session, order)
    session.commit()

    assert warning_codes(caplog) == []
    assert shop.rows() == ["order.placed", "order.paid"]


@pytest.mark.parametrize("call", ["refresh paid", "select order", "refresh line", "select line"])
def test_an_aggregate_whose_events_are_all_flushed_or_dropped_is_quiet(session, caplog, call):
    order = session.get_one(Order, "o1")
    order.say_paid()
    session.flush()
    changed_order(session, "root").say_paid()
    session.expire(order, ["paid"])
    order.paid = True
    order.lines[0].quantity = 7

    CALLS[call](session, order)
    session.commit()

    assert warning_codes(caplog) == []


def test_expire_all_warns_if_it_leaves_a_new_child(session, caplog):
    changed_order(session, "root").say_paid()
    session.add(Line(id="new", order_id="o1"))

    session.expire_all()
    session.commit()

    assert warning_codes(caplog) == GUESSED


def test_a_repeated_guess_is_logged_once_and_names_its_events(shop, session, caplog):
    for updates in (5, 6):
        order = session.get_one(Order, "o1")
        order.updates = updates
        order.pay()
        session.refresh(order, ["paid"])
        session.commit()

    assert warning_codes(caplog) == GUESSED
    assert "test.order.paid" in caplog.text
    assert shop.rows() == ["order.placed", "order.paid", "order.paid"]


def test_discarding_the_rest_withdraws_the_guess_of_a_query(shop, session, caplog):
    order = changed_order(session, "root and child")
    order.say_paid()

    overwrite(session, sa.select(Order))
    session.expire_all()
    session.commit()

    assert warning_codes(caplog) == []


@pytest.mark.parametrize("loader", [orm.selectinload, orm.joinedload])
def test_a_query_that_reaches_a_child_from_another_class_warns(session, caplog, loader):
    class Pick:
        pass

    registry = orm.registry()
    line_id = sa.select(line_table.c.id.label("line_id")).subquery()
    line = orm.relationship(
        Line, primaryjoin=orm.foreign(line_id.c.line_id) == line_table.c.id, viewonly=True
    )
    registry.map_imperatively(
        Pick, line_id, primary_key=[line_id.c.line_id], properties={"line": line}
    )
    order = changed_order(session, "child")
    order.say_paid()

    try:
        overwrite(session, sa.select(Pick).options(loader(Pick.line)))
    finally:
        registry.dispose()

    assert warning_codes(caplog) == GUESSED


def test_an_async_session_warns_too(shop, caplog):
    async def refresh_a_line():
        engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
        async with shop.attached(async_sessionmaker(engine)).begin() as session:
            order = await session.run_sync(changed_order, "child")
            order.say_paid()
            await session.refresh(order.lines[0])
        await engine.dispose()

    shop.place("o1")
    asyncio.run(refresh_a_line())

    assert warning_codes(caplog) == GUESSED


@pytest.mark.parametrize("ending", ["commit", "rollback"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_what_the_end_of_a_transaction_expires_is_quiet(session, caplog, ending, is_nested):
    transaction = session.begin_nested() if is_nested else session.begin()
    order = changed_order(session, "root and child")
    order.say_paid()

    getattr(transaction, ending)()
    order.lines[0].quantity = 8
    session.refresh(order.lines[0])
    session.commit()

    assert warning_codes(caplog) == []


def test_a_retry_after_a_conflict_is_quiet(shop, caplog):
    shop.place("o1")
    with shop.sessions(expire_on_commit=False) as session:
        order = changed_order(session, "nothing")
        session.commit()
        with shop.sessions.begin() as rival:
            rival.get_one(Order, "o1").say_paid()
        for _ in range(2):
            order.change_quantity(7)
            order.pay()
            with contextlib.suppress(orm.exc.StaleDataError):
                session.commit()
            session.rollback()

    assert warning_codes(caplog) == []
    assert shop.orders() == {"o1": (True, 3)}
