import contextlib
from typing import Any

import pytest

from pragmatic_ddd.application.outbox import OutboxUnitOfWork
from pragmatic_ddd.domain import invariant
from pragmatic_ddd.errors import AggregateNotFoundError, ForeignEventError, UnitOfWorkError
from tests.unit.application.orders import ENCODING, Invoice, Order, Shop


@pytest.fixture
def shop() -> Shop:
    return Shop()


def test_events_are_stored_with_their_position(shop: Shop) -> None:
    order = Order.place("o1", "cup")
    order.pay()
    with shop.work() as work:
        work.add(order)
        work.commit()

    places = [(message.aggregate_version, message.event_index) for message in shop.store.messages()]
    assert places == [(1, 0), (1, 1)]
    assert shop.stored_events == ["order.placed", "order.paid"]
    assert shop.stored("o1").line_count == 1


@pytest.mark.parametrize(
    ("ending", "is_reported"),
    [("", True), ("commit", True), ("rollback", False), ("try_commit", False), ("raise", False)],
)
def test_an_event_without_a_later_commit_is_reported(shop, caplog, ending, is_reported):
    order = Order.place("o1", "cup")
    with contextlib.suppress(KeyError), shop.work() as work:
        work.add(order)
        if ending == "raise":
            raise KeyError
        if ending:
            getattr(work, ending)()
        order.pay()

    assert ("event unit.order.paid" in caplog.text) is is_reported


def test_a_loaded_aggregate_that_is_changed_without_an_event_and_not_added_is_not_saved(
    shop: Shop,
) -> None:
    shop.orders.save(Order(id="o1"))
    with shop.work() as work:
        work.get(Order, "o1").paid = True
        work.commit()

    assert not shop.stored("o1").paid


def test_an_aggregate_is_one_instance_whatever_class_it_is_asked_for_by(shop: Shop) -> None:
    class RushOrder(Order):
        pass

    shop.orders.save(RushOrder(id="o1"))
    shop.orders.save(Order(id="o2"))
    with shop.work() as work:
        work.add(Order(id="o3"))
        assert work.get(RushOrder, "o1") is work.get(Order, "o1")
        with pytest.raises(AggregateNotFoundError):
            work.get(RushOrder, "o2")
        assert work.get(Order, "o2").id == "o2"


def test_a_registered_aggregate_may_bring_its_repository(shop: Shop) -> None:
    with shop.work() as work:
        with pytest.raises(UnitOfWorkError, match="no repository is configured for Invoice"):
            work.register(Invoice(id="i1"))
        work.register(Order.place("o1", "cup"), logic=Order.pay)
        work.register(Invoice(id="i1"), repository=shop.invoices)
        work.commit()

    assert shop.invoices.current_version("i1") == 1
    assert shop.stored("o1").paid


def test_operations_and_noted_rules_are_forgotten_when_they_are_stored(shop: Shop) -> None:
    order = Order.place("o1", "cup")
    order.record_operation("shop.order.place")
    with shop.work() as work:
        work.add(order)
        work.commit()

    assert len(order.triggered_operations) == 0


def test_operations_of_a_loaded_aggregate_are_forgotten_when_it_is_rolled_back(
    shop: Shop,
) -> None:
    with shop.work() as work:
        work.add(Order.place("o1", "cup"))
        work.commit()
    new = Order.place("o2", "cup")
    new.record_operation("shop.order.place")
    with shop.work() as work:
        loaded = work.get(Order, "o1")
        loaded.record_operation("shop.order.look")
        work.add(new)
        work.rollback()

    assert len(loaded.triggered_operations) == 0
    assert len(new.triggered_operations) == 1


def test_invalid_arguments_are_rejected(shop: Shop) -> None:
    wrong: Any = 5
    arguments: dict[str, Any] = {
        "transactions": shop.store.transactions,
        "store": shop.store,
        "encoding": ENCODING,
        "eager": None,
        "repositories": {},
    }
    for name in arguments:
        with pytest.raises(TypeError, match=f"{name} = 5"):
            OutboxUnitOfWork(**arguments | {name: wrong})


def test_ctrl_c_during_a_commit_restores_the_events_and_the_version(shop: Shop) -> None:
    class InterruptedOrder(Order):
        def trigger_data_sync_hook(self) -> None:
            raise KeyboardInterrupt

    order = Order.place("o1", "cup")
    events = order.triggered_events.snapshot()
    with shop.work() as work:
        work.add(order)
        work.add(InterruptedOrder(id="o2"))
        with pytest.raises(KeyboardInterrupt):
            work.commit()

    assert order.version == 0
    assert order.triggered_events.snapshot() == events
    assert shop.orders.find_by_id("o1") is None


def test_an_event_that_was_collected_under_another_id_fails_the_commit(shop: Shop) -> None:
    duplicate = Order(id="o2")
    duplicate.triggered_events.reset(Order.place("o1").triggered_events.mark())
    with shop.work() as work:
        work.add(duplicate)
        with pytest.raises(ForeignEventError):
            work.commit()

    assert shop.orders.find_by_id("o2") is None
    assert shop.stored_events == []


def test_a_removed_aggregate_need_not_satisfy_its_invariants(shop: Shop) -> None:
    class FilledOrder(Order):
        @invariant("has no lines")
        def has_lines(self) -> bool:
            return bool(self.lines)

    shop.orders.save(FilledOrder(id="o1", lines=["cup"]))
    with shop.work() as work:
        order = work.get(Order, "o1")
        order.lines.clear()
        work.remove(order)
        work.commit()

    assert shop.orders.find_by_id("o1") is None
