"""An application that is not running, and a store with which a test plays its processes."""

import datetime as dt

import attrs

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.support.durable.service import GROUP, HOUR, TABLES, an_app, change
from tests.support.durable.store_steps import SHIP, claim, events

DEAD = DeliveryResult(
    status=DeliveryStatus.FAILED, error="HTTP 503", traceback="in ship\n<b>\x1b[2J", counted=True
)
RETRY = attrs.evolve(DEAD, status=DeliveryStatus.RETRYING, error="timeout", retry_in=HOUR)


class Shop:
    def __init__(self, engine):
        self.app, self.engine = an_app(engine), engine
        self.url = engine.url.render_as_string(hide_password=False)
        self.transactions = DeliveryTransactions(engine, TABLES, HOUR)
        self.store = self.store_of(GROUP)
        self.ship = attrs.evolve(self.app.subscribers, batch_size=2).named("ship")

    def store_of(self, group):
        store = SqlAlchemyDeliveryStore(self.transactions, TABLES, group, HOUR)
        store.register([SHIP])
        return store

    def fail(self, labels, result=DEAD, store=None):
        """Store events, and fail the first of each aggregate."""
        store = store or self.store
        store.store(events(labels))
        queues = claim(store)
        for queue in queues:
            queue.result = result
        assert not store.release(queues)

    def backdate(self, table, column, *where):
        change(self.engine, table, *where, **{column: dt.datetime.now(dt.UTC) - HOUR})

    def store_without_subscribers(self):
        """Return the store of a process that declares nothing, and so restores no subscription."""
        return SqlAlchemyDeliveryStore(self.transactions, TABLES, GROUP, HOUR)

    def stop_serving(self, *where):
        self.backdate(TABLES.subscriptions, "served_at", *where)
