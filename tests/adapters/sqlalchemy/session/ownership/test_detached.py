"""Aggregates that were loaded or created outside the transaction that stores them."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd.ports import IUnitOfWork
from tests.adapters.sqlalchemy.session.ownership.shop import Noted, Order

orders = Order.__table__

EDITS = {
    "column": lambda order: setattr(order, "note", "mine"),
    "event": lambda order: order.collect_event(Noted(aggregate_id=order.id, note="")),
    "list": lambda order: order.lines.pop(),
    "child": lambda order: setattr(order.lines[0].options[0], "name", "bow"),
    "in place": lambda order: order.lines[0].notes.append("mine"),
}


def load(order_id: str, work: IUnitOfWork) -> Order:
    return work.get(Order, order_id)


def stale_order(shop):
    order = shop.app.execute(load, "a")
    with shop.engine.begin() as connection:
        connection.execute(orders.update().values(version=2))
    return order


@pytest.mark.parametrize("edit", EDITS)
def test_a_command_that_attaches_an_edited_aggregate_is_not_retried(shop, edit):
    order = stale_order(shop)
    EDITS[edit](order)

    def save(_: None, work: IUnitOfWork) -> None:
        work.add(order)

    with pytest.raises(ConcurrencyError) as caught:
        shop.app.execute(save, None)

    assert "was not retried" in caught.value.__notes__[0]


def test_a_retry_does_not_drop_a_repeated_child(shop):
    order = stale_order(shop)
    order.lines.append(order.lines[0])

    def annotate(note: str, work: IUnitOfWork) -> None:
        work.add(order)
        order.annotate(note)

    with pytest.raises(ConcurrencyError):
        shop.app.execute(annotate, "mine")


@pytest.mark.parametrize("registers", [False, True])
def test_a_command_that_attaches_an_unchanged_aggregate_is_retried(shop, registers):
    order = stale_order(shop)

    def annotate(note: str, work: IUnitOfWork) -> None:
        if registers:
            work.register(order, logic=lambda order: order.annotate(note))
        else:
            work.add(order)
            order.annotate(note)

    shop.app.execute(annotate, "mine")

    assert shop.event_versions() == [3]


class SqlOrders:
    def __init__(self, session):
        self.session = session

    def save(self, order):
        values = {"id": order.id, "note": order.note, "version": order.new_version}
        statement = sa.insert(orders) if order.is_new else sa.update(orders).filter_by(id=order.id)
        self.session.execute(statement.values(values))
        order.version = order.new_version

    insert = update = remove = find_by_id = exists_by_id = current_version = save


class MergingOrders(SqlOrders):
    def save(self, order):
        self.session.merge(order)


@pytest.mark.parametrize("repository", [SqlOrders, MergingOrders])
@pytest.mark.parametrize("is_new", [False, True])
def test_a_registered_repository_keeps_the_events_of_a_mapped_aggregate(
    shop, caplog, repository, is_new
):
    order = Order(id="c") if is_new else shop.app.execute(load, "a")

    with shop.app.unit_of_work() as work:
        order.annotate("saved")
        work.register(order, repository=repository(work.session))
        work.commit()

    assert shop.event_versions() == [1 if is_new else 2]
    assert not order.triggered_events
    assert caplog.messages == []
