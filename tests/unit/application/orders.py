"""Orders for the tests of units of work and command executors, in memory."""

import attrs

from pragmatic_ddd.application.outbox import EventEncoding, OutboxUnitOfWork
from pragmatic_ddd.domain import (
    AggregateRoot,
    BrokenRuleRegistry,
    DomainEvent,
    EntityRule,
    MessageCode,
    RuleItem,
)
from pragmatic_ddd.errors import DomainError
from pragmatic_ddd_local import InMemoryOutboxStore, InMemoryRepository
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class OrderPlaced(DomainEvent, name="unit.order.placed"):
    pass


class OrderPaid(DomainEvent, name="unit.order.paid"):
    pass


class OrderPaidError(DomainError):
    pass


class OrderRules(BrokenRuleRegistry):
    NO_LINES = MessageCode("unit.order.no-lines", "an order has at least one line")


class Order(AggregateRoot, name="unit.order"):
    id: str
    lines: list[str] = attrs.field(factory=list)
    line_count: int = 0
    paid: bool = False

    @classmethod
    def place(cls, order_id: str, *lines: str) -> "Order":
        order = cls(id=order_id, lines=list(lines))
        order.collect_event(OrderPlaced(aggregate_id=order_id))
        return order

    def pay(self) -> None:
        if self.paid:
            raise OrderPaidError(self.id)
        self.paid = True
        self.collect_event(OrderPaid(aggregate_id=self.id))

    def trigger_data_sync_hook(self) -> None:
        self.line_count = len(self.lines)


class Invoice(AggregateRoot, name="unit.invoice"):
    id: str


ORDER_RULES = EntityRule[Order](RuleItem(OrderRules.NO_LINES, lambda order: bool(order.lines)))


ENCODING = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry()))


@attrs.define
class Shop:
    store: InMemoryOutboxStore = attrs.field(factory=InMemoryOutboxStore)
    orders: InMemoryRepository[Order] = attrs.field(init=False)
    invoices: InMemoryRepository[Invoice] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.orders = InMemoryRepository(Order, self.store.transactions)
        self.invoices = InMemoryRepository(Invoice, self.store.transactions)

    def work(self) -> OutboxUnitOfWork:
        return work_on(self.store, {Order: self.orders})

    def stored(self, order_id: str) -> Order:
        found = self.orders.find_by_id(order_id)
        assert found is not None
        return found

    @property
    def stored_events(self) -> list[str]:
        return [message.event_type.removeprefix("unit.") for message in self.store.messages()]


def work_on(store, repositories) -> OutboxUnitOfWork:
    return OutboxUnitOfWork(
        transactions=store.transactions, store=store, encoding=ENCODING, repositories=repositories
    )
