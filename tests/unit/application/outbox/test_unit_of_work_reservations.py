"""A commit claims its rows on insert, so that the eager publisher needs no further statement."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EventEncoding,
    OutboxRelayConfig,
    OutboxUnitOfWork,
)
from pragmatic_ddd.domain import AggregateRoot, DomainEvent
from pragmatic_ddd.ports import ITransactionOperations
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import InMemoryRepository
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.outbox_builders import DEADLINE, WatchedStore


class OrderPlaced(DomainEvent, name="shop.order.placed"):
    pass


class Order(AggregateRoot, name="shop.order"):
    id: str


@attrs.frozen
class WrappedTransactions:
    inner: ITransactionOperations

    @property
    def is_active(self):
        return self.inner.is_active

    def execute(self, work):
        return self.inner.execute(work)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_the_events_of_a_commit_are_sent_without_a_separate_claim(is_wrapped):
    store = WatchedStore()
    config = OutboxRelayConfig(grace=dt.timedelta(hours=1))
    order = Order(id="o1")
    order.collect_event(OrderPlaced(aggregate_id="o1"))

    with EagerOutboxPublisher(store=store, publisher=ScriptedPublisher(), config=config) as eager:
        work = OutboxUnitOfWork(
            transactions=WrappedTransactions(store.transactions)
            if is_wrapped
            else store.transactions,
            store=store,
            encoding=EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry())),
            repositories={Order: InMemoryRepository(Order, store.transactions)},
            eager=eager,
        )
        work.add(order)
        work.commit()
        assert eager.wait_until_idle(DEADLINE)

    assert store.calls == [("mark_sent", 1)]
