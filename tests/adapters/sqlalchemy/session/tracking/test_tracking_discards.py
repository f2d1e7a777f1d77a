"""Expiring, refreshing or overwriting all unflushed changes also discards their events."""

import gc
import sys
from collections.abc import Callable

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import Line, Order
from tests.support.sqlalchemy.shop import Shop

__all__ = ["any_shop", "shop"]


def test_expire_discards_a_change_and_its_event(any_shop: Shop) -> None:
    any_shop.place("o1", "o2", "o3")
    with any_shop.sessions.begin() as session:
        first, second, third = (session.get_one(Order, id_) for id_ in ("o1", "o2", "o3"))
        first.pay(1)
        session.flush()
        first.paid = False
        first.say_paid(2)
        session.expire(first)
        second.change_quantity(7)
        third.pay()
        session.expire_all()

    assert any_shop.places()[3:] == [("order.paid", "o1", 2, 0)]
    assert any_shop.orders() == {"o1": (True, 2), "o2": (False, 1), "o3": (False, 1)}


def test_refresh_discards_a_change_and_its_event(any_shop: Shop) -> None:
    any_shop.place("o1", "o2")
    with any_shop.sessions.begin() as session:
        first, second = session.get_one(Order, "o1"), session.get_one(Order, "o2")
        first.pay()
        session.refresh(first)
        second.pay()
        session.refresh(second, ["paid"])

    assert any_shop.rows() == ["order.placed", "order.placed"]
    assert any_shop.orders() == {"o1": (False, 1), "o2": (False, 1)}


def test_expiring_an_unchanged_attribute_keeps_the_event(shop: Shop) -> None:
    shop.place("o1")
    with shop.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        order.pay()
        session.expire(order, ["updates"])

    assert shop.rows() == ["order.placed", "order.paid"]
    assert shop.orders() == {"o1": (True, 2)}


def test_refreshing_the_only_changed_child_discards_the_event(shop: Shop) -> None:
    shop.place("o1")
    with shop.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        order.change_quantity(7)
        session.refresh(order.lines[0])

    assert shop.rows() == ["order.placed"]


@pytest.mark.parametrize("name", ["changed root", "changed child", "new child", "deleted child"])
@pytest.mark.parametrize("has_event", [False, True])
def test_a_flushed_change_without_an_event_survives_the_refresh_of_a_child(
    shop: Shop, name: str, has_event: bool
) -> None:
    changes = OTHER_CHANGES | {"changed root": lambda _, order, _line: setattr(order, "paid", True)}
    shop.place("o1")
    with shop.sessions.begin() as session:
        session.add(Line(id="o1-2", order_id="o1"))
    with shop.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        changes[name](session, order, session.get_one(Line, "o1-2"))
        if has_event:
            order.say_paid()
        line = session.get_one(Line, "o1-1")  # flushes
        line.quantity = 5
        order.say_paid()
        session.refresh(line)

    assert shop.rows() == ["order.placed", "order.paid"]


def test_a_flushed_change_does_not_keep_the_event_of_a_refreshed_root(shop: Shop) -> None:
    shop.place("o1")
    with shop.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        order.lines[0].quantity = 5
        session.flush()
        order.pay()
        session.refresh(order)

    assert shop.rows() == ["order.placed"]


def test_a_flushed_change_that_was_rolled_back_keeps_no_event(shop: Shop) -> None:
    shop.place("o1")
    with shop.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        savepoint = session.begin_nested()
        order.paid = True
        session.flush()
        savepoint.rollback()
        order.change_quantity(7)
        session.refresh(order.lines[0])

    assert shop.rows() == ["order.placed"]


@pytest.mark.parametrize("name", ["paid", "quantity"])
def test_discarding_an_assignment_of_the_same_value_keeps_the_event(shop: Shop, name: str) -> None:
    shop.place("o1")
    with shop.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        part = order if name == "paid" else order.lines[0]
        setattr(part, name, getattr(part, name))
        order.say_paid()
        session.refresh(part)

    assert shop.rows() == ["order.placed", "order.paid"]


def test_a_child_that_gets_its_owner_after_another_refresh_keeps_the_event(shop: Shop) -> None:
    shop.place("o1", "o2")
    with shop.sessions(autoflush=False) as session:
        order = session.get_one(Order, "o1")
        other = session.get_one(Order, "o2")
        line = Line(id="new")
        session.add(line)
        other.pay()
        session.refresh(other)
        line.order_id = order.id
        order.pay()
        session.refresh(order)
        session.commit()

    assert [place[1] for place in shop.places()[2:]] == ["o1"]


OTHER_CHANGES: dict[str, Callable[[Session, Order, Line], object]] = {
    "changed child": lambda _session, _order, line: setattr(line, "quantity", 7),
    "new child": lambda session, order, _line: session.add(Line(id="new", order_id=order.id)),
    "deleted child": lambda session, _order, line: session.delete(line),
    "deleted root": lambda session, order, _line: session.delete(order),
}


@pytest.mark.parametrize("name", OTHER_CHANGES)
def test_a_change_that_no_loaded_list_shows_keeps_the_event(shop: Shop, name: str) -> None:
    shop.place("o1")
    with shop.sessions(autoflush=False) as session:
        order = session.get_one(Order, "o1")
        line = session.get_one(Line, "o1-1")
        order.pay()
        OTHER_CHANGES[name](session, order, line)
        session.refresh(order)
        session.commit()

    assert shop.rows() == ["order.placed", "order.paid"]


def test_discarding_a_change_takes_as_many_calls_among_many_changed_aggregates(shop: Shop) -> None:
    order_ids = [f"o{number}" for number in range(30)]
    shop.place(*order_ids)

    def count_calls(order_count: int) -> int:
        calls: list[None] = []
        with shop.sessions(autoflush=False) as session:
            orders = [session.get_one(Order, order_id) for order_id in order_ids[:order_count]]
            for order in orders:
                order.change_quantity(7)
            session.expire(orders[0].lines[0])  # looks up each changed child for the first time
            previous = sys.getprofile()
            gc.disable()  # a collection would call finalizers
            sys.setprofile(lambda *_: calls.append(None))
            try:
                session.expire(orders[1].lines[0])
            finally:
                sys.setprofile(previous)
                gc.enable()
            session.rollback()
        return len(calls)

    assert count_calls(2) >= count_calls(30)


def select_anew(session: Session) -> None:
    session.scalars(sa.select(Order).execution_options(populate_existing=True)).all()


def lock_anew(session: Session) -> None:
    locked = sa.select(Order).with_for_update().execution_options(populate_existing=True)
    session.scalars(locked).all()


def get_anew(session: Session) -> None:
    for order_id in ("o1", "o2"):
        session.get_one(Order, order_id, populate_existing=True)


OVERWRITES = [select_anew, lock_anew, get_anew]


@pytest.mark.parametrize("overwrite", OVERWRITES)
def test_a_query_that_overwrites_a_change_discards_its_event(
    any_shop: Shop, overwrite: Callable[[Session], None]
) -> None:
    any_shop.place("o1", "o2")
    with any_shop.sessions(autoflush=False) as session:
        first, second = session.get_one(Order, "o1"), session.get_one(Order, "o2")
        first.pay(1)
        session.flush()
        first.paid = False
        first.say_paid(2)
        second.pay()
        overwrite(session)
        session.commit()

    assert any_shop.places()[2:] == [("order.paid", "o1", 2, 0)]
    assert any_shop.orders() == {"o1": (True, 2), "o2": (False, 1)}


@pytest.mark.parametrize("overwrite", OVERWRITES)
def test_a_change_that_is_flushed_first_keeps_its_event(
    shop: Shop, overwrite: Callable[[Session], None]
) -> None:
    shop.place("o1", "o2")
    with shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        overwrite(session)
        session.commit()

    assert shop.places()[2:] == [("order.paid", "o1", 2, 0)]
    assert shop.orders() == {"o1": (True, 2), "o2": (False, 1)}


def test_a_query_that_does_not_overwrite_a_change_keeps_its_event(shop: Shop) -> None:
    shop.place("o1", "o2", "o3")
    with shop.sessions(autoflush=False) as session:
        first, second = session.get_one(Order, "o1"), session.get_one(Order, "o2")
        third = session.get_one(Order, "o3")
        first.change_quantity(7)  # a child of it, which the query does not load
        second.say_paid()
        select_anew(session)
        third.pay()
        session.expire(third, ["updates"])
        session.scalars(sa.select(Order)).all()  # loads what is missing, and no more
        session.commit()

    assert [place[1] for place in shop.places()[3:]] == ["o1", "o2", "o3"]
    assert shop.orders()["o3"] == (True, 2)
