"""The data-sync hook runs once for each write of an aggregate."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy import Repository, SqlAlchemyUnitsOfWork
from tests.adapters.sqlalchemy.theatre import Extra, Remark, Seat, Show, any_theatre
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import Counter, Happened, Line, Order, Parcel, Shipment

__all__ = ["any_shop", "any_theatre", "shop"]


def announce(aggregate):
    aggregate.collect_event(Happened(aggregate_id=aggregate.id))


def announced_versions(shop):
    return [version for name, _, version, _ in shop.places() if name == "happened"]


def orders(work):
    return Repository(Order, work.session)


def pay_silently(order):
    order.paid = True


def change_line(order):
    order.lines[0].quantity += 1


def pay_and_autoflush(order):
    order.pay()
    assert order.lines


WRITES = {
    "column": lambda _, order: pay_silently(order),
    "event": lambda _, order: order.say_paid(),
    "child": lambda _, order: change_line(order),
    "flushed child": lambda work, order: (change_line(order), work.session.flush()),
    "other write later": lambda work, order: (pay_and_autoflush(order), work.add(Counter(id="c"))),
    "register": lambda work, order: work.register(order, logic=Order.pay),
    "register child": lambda work, order: work.register(order, logic=change_line),
    "register with autoflush": lambda work, order: work.register(order, logic=pay_and_autoflush),
    "register with repository": lambda work, order: work.register(order, repository=orders(work)),
    "save": lambda work, order: orders(work).save(order),
    "repository removal": lambda work, order: orders(work).remove(order),
    "unit of work removal": lambda work, order: work.remove(order),
    "session removal": lambda work, order: work.session.delete(order),
}


@pytest.mark.parametrize("write", WRITES)
def test_the_hook_runs_once_for_a_write(shop, monkeypatch, write):
    shop.place("o1")
    monkeypatch.setattr(Order, "trigger_data_sync_hook", announce)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        WRITES[write](work, work.get(Order, "o1"))
        work.commit()

    assert announced_versions(shop) == [2]


@pytest.mark.parametrize("is_added", [False, True])
def test_the_hook_runs_once_for_a_registered_new_aggregate(shop, monkeypatch, is_added):
    monkeypatch.setattr(Order, "trigger_data_sync_hook", announce)
    order = Order.place("o1")
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        if is_added:
            work.add(order)
        work.register(order)
        work.commit()

    assert announced_versions(shop) == [1]


def test_a_hook_that_loads_children_is_not_called_again_by_the_autoflush(shop, monkeypatch):
    shop.place("o1")
    monkeypatch.setattr(Order, "trigger_data_sync_hook", lambda self: self.lines and announce(self))
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.register(work.get(Order, "o1"), logic=Order.pay)
        work.commit()

    assert announced_versions(shop) == [2]


def test_the_hook_sees_a_child_that_changes_after_the_root_was_written(shop, monkeypatch):
    shop.place("o1")
    seen = []
    monkeypatch.setattr(Order, "trigger_data_sync_hook", lambda self: seen.append(len(self.lines)))
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        order = work.get(Order, "o1")
        orders(work).save(order)
        order.lines.append(Line(id="second"))
        work.commit()

    assert seen == [1, 2]


def test_a_flush_of_a_changed_collection_calls_the_hook_and_writes_the_root(shop, monkeypatch):
    shop.place("o1")
    seen = []
    monkeypatch.setattr(Order, "trigger_data_sync_hook", lambda self: seen.append(len(self.lines)))
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.get(Order, "o1").lines.append(Line(id="second"))
        work.session.flush()
        assert seen == [2]
        work.commit()

    assert seen == [2]
    assert shop.orders() == {"o1": (False, 2)}


def test_the_hook_runs_once_for_a_child_that_is_edited_in_several_flushes(shop, monkeypatch):
    shop.place("o1")
    monkeypatch.setattr(Order, "trigger_data_sync_hook", announce)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        for _ in range(2):
            change_line(work.get(Order, "o1"))
            work.session.flush()
        work.commit()

    assert announced_versions(shop) == [2]


def test_the_children_that_a_hook_adds_to_a_removed_aggregate_are_not_inserted(
    any_theatre, monkeypatch
):
    def rebuild(show):
        show.seats = [Seat(id=2, extras=[Extra(id=2)])]
        show.remarks.append(Remark(id=2))

    monkeypatch.setattr(Show, "trigger_data_sync_hook", rebuild)
    with any_theatre.shop.sessions.begin() as session:
        session.delete(session.get(Show, 1))
        session.flush()

        stored = [session.scalars(sa.select(kind.id)).all() for kind in (Seat, Extra, Remark)]

    assert stored == [[], [], [1]]


@pytest.mark.parametrize("write", [name for name in WRITES if name.endswith("removal")])
def test_a_removal_is_one_write_even_if_the_hook_changes_a_column(shop, monkeypatch, write):
    shop.place("o1")
    monkeypatch.setattr(
        Order, "trigger_data_sync_hook", lambda self: (pay_silently(self), announce(self))
    )
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        WRITES[write](work, work.get(Order, "o1"))
        work.commit()

    assert announced_versions(shop) == [2]


def test_the_hook_can_derive_a_field_from_a_collection_of_aggregates(shop, monkeypatch):
    seen = []
    monkeypatch.setattr(
        Shipment, "trigger_data_sync_hook", lambda self: seen.append(len(self.parcels))
    )
    with shop.sessions.begin() as session:
        session.add(shipment := Shipment(id="s1", parcels=[]))
        session.flush()
        shipment.parcels.append(Parcel(id="p1"))

    assert seen == [0, 1]


def test_the_hook_does_not_run_without_a_write(shop, monkeypatch):
    shop.place("o1")
    monkeypatch.setattr(Order, "trigger_data_sync_hook", announce)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.get(Order, "o1").paid = False
        work.commit()

    assert shop.orders() == {"o1": (False, 1)}


def test_a_retried_insert_stores_the_event_of_the_hook_once(shop, monkeypatch):
    shop.place("o1")
    monkeypatch.setattr(Shipment, "trigger_data_sync_hook", announce)
    shipment, units = Shipment(id="s1", parcels=[]), SqlAlchemyUnitsOfWork(shop.sessions)
    with units() as work:
        work.register(shipment)
        work.add(Order.place("o1"))
        with pytest.raises(OutboxStoreError):
            work.commit()
    with units() as work:
        work.register(shipment)
        work.commit()

    assert announced_versions(shop) == [1]


def test_a_repository_calls_the_hook_in_a_session_without_an_outbox(shop, monkeypatch):
    calls = []
    monkeypatch.setattr(Counter, "trigger_data_sync_hook", lambda self: calls.append(self.version))
    with Session(shop.engine) as session:
        counters = Repository(Counter, session)
        counters.save(counter := Counter(id="c1"))
        counters.remove(counter)
        assert session.scalar(sa.select(Counter)) is None

    assert calls == [0, 1]
