"""What makes a unit of work fail, and what a failed commit restores."""

import pytest

from pragmatic_ddd.application.outbox import OutboxUnitOfWork
from pragmatic_ddd.domain import invariant
from pragmatic_ddd.errors import (
    BrokenRuleAggregateError,
    ConcurrencyError,
    DomainError,
    UnitOfWorkError,
)
from tests.unit.application.orders import ORDER_RULES, Invoice, Order, OrderRules, Shop, work_on


class FilledOrder(Order):
    @invariant("has no lines")
    def has_lines(self) -> bool:
        return bool(self.lines)


@pytest.fixture
def shop() -> Shop:
    return Shop()


def fail_to_commit(shop: Shop, work: OutboxUnitOfWork) -> None:
    shop.orders.save(Order(id="taken"))
    work.add(Order(id="taken"))
    with pytest.raises(ConcurrencyError):
        work.commit()


def test_a_broken_invariant_fails_the_commit_even_if_the_repository_ignores_it(shop: Shop) -> None:
    class UncheckedOrders:
        def save(self, order: Order) -> None:
            order.version += 1

    with work_on(shop.store, {Order: UncheckedOrders()}) as work:
        work.add(FilledOrder.place("o1"))
        with pytest.raises(DomainError, match="has no lines"):
            work.commit()

    assert shop.stored_events == []


def test_a_dry_run_finds_the_broken_invariant_of_an_added_aggregate(shop: Shop) -> None:
    with shop.work() as work:
        work.add(FilledOrder.place("o1"))

        assert "has no lines" in str(work.try_commit().refusal)


def test_a_data_sync_hook_that_breaks_a_rule_fails_the_commit(shop: Shop) -> None:
    class TrimmedOrder(Order):
        def trigger_data_sync_hook(self) -> None:
            self.lines = [line for line in self.lines if line.strip()]

    with shop.work() as work:
        work.register(TrimmedOrder.place("o1", " "), rule=ORDER_RULES)
        with pytest.raises(DomainError, match="at least one line"):
            work.commit()

    assert shop.orders.find_by_id("o1") is None


def test_a_broken_rule_that_the_data_sync_hook_records_fails_the_commit(shop):
    class CheckedOrder(Order):
        def trigger_data_sync_hook(self):
            self.add_broken_rule(OrderRules.NO_LINES)

    checked = CheckedOrder.place("o2")
    with shop.work() as work:
        work.add(Order.place("o1", "cup"))
        work.add(checked)
        with pytest.raises(BrokenRuleAggregateError, match="at least one line"):
            work.commit()

    assert [shop.orders.find_by_id(order_id) for order_id in ("o1", "o2")] == [None, None]
    assert checked.is_new
    assert len(checked.triggered_events) == 1


def test_a_rule_does_not_apply_to_a_later_unit_of_work(shop: Shop) -> None:
    order = Order.place("o1", "cup")
    with shop.work() as work:
        work.register(order, rule=ORDER_RULES)
        work.commit()

    order.lines.clear()
    with shop.work() as work:
        work.add(order)
        work.commit()

    assert shop.stored("o1").lines == []


def test_a_failed_commit_reverts_the_registered_logic(shop: Shop) -> None:
    order = Order.place("o1", "cup")
    events = order.triggered_events.snapshot()
    with shop.work() as work:
        work.register(order, logic=Order.pay)
        fail_to_commit(shop, work)

    assert not order.paid
    assert order.triggered_events.snapshot() == events


def test_a_failed_commit_returns_an_aggregate_to_its_state_at_the_first_get(shop: Shop) -> None:
    shop.orders.save(Order(id="o1", lines=["cup"]))
    with shop.work() as work:
        order = work.get(Order, "o1")
        order.pay()
        work.get(Order, "o1").lines.append("saucer")
        fail_to_commit(shop, work)

    assert (order.paid, order.lines) == (False, ["cup"])
    assert not order.triggered_events


def test_a_failed_removal_discards_the_events_of_an_aggregate_loaded_elsewhere(shop: Shop) -> None:
    shop.orders.save(Order(id="o1"))
    order = shop.stored("o1")
    order.pay()
    with shop.work() as work:
        work.remove(order)
        fail_to_commit(shop, work)

    assert not order.triggered_events
    assert not shop.stored("o1").paid


def test_a_removal_without_a_repository_is_rejected_before_the_commit(shop: Shop) -> None:
    invoice = Invoice(id="i1")
    shop.invoices.save(invoice)

    with shop.work() as work, pytest.raises(UnitOfWorkError, match="no repository is configured"):
        work.remove(invoice)


def test_a_repository_with_an_async_method_is_rejected(shop: Shop) -> None:
    class AsyncOrders:
        async def save(self, order: Order) -> None: ...

    with pytest.raises(TypeError, match="async def"):
        work_on(shop.store, {Order: AsyncOrders()}).add(Order(id="o1"))
