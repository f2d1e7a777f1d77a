"""The purge of deliveries for a consumer that stores no position."""

import datetime as dt

import pytest

from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_sqlalchemy.deliveries.progress import Progress
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.custom_broker import custom_broker
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    rows,
)
from tests.support.shops.redis import a_stored_event

pytestmark = on_every_database

_DAY = dt.timedelta(days=1)
_RETENTION = 8 * _DAY


class History:
    def __init__(self, engine, transactions):
        self.engine = engine
        self.now = dt.datetime.now(dt.UTC)
        progress = Progress(TABLES.deliveries)
        self.store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR, progress=progress)
        self.store.register([Registration(subscriber="ledger", event_type=Step.event_type)])

    def finish(self, *ages, status="DONE", **values):
        """Add deliveries, whose ids are their ages in days."""
        table = TABLES.deliveries
        for age in ages:
            message = a_stored_event(message_id=str(age), event_type=Step.event_type)
            self.store.store([ReceivedEvent(message=message, topic="orders")])
            then = self.now - age * _DAY
            finished = {"status": status, "seq": None, "created_at": then, "status_at": then}
            change(self.engine, table, table.c.message_id == str(age), **finished | values)

    def purge(self, batch_size=100):
        return self.store.purge(older_than=_RETENTION, batch_size=batch_size)

    def left(self, where="1 = 1"):
        query = f"SELECT message_id FROM durable_delivery WHERE {where} ORDER BY status_at"
        return [int(age) for (age,) in rows(self.engine, query)]


@pytest.fixture
def history(engine, transactions):
    return History(engine, transactions)


def test_a_busy_subscriber_keeps_its_deliveries_for_about_the_retention(history):
    history.finish(12, 11, 10, 7, 5, 1)

    assert [history.purge(batch_size=2) for _ in range(2)] == [2, 1]
    assert history.left() == [7, 5, 1]


def test_the_last_deliveries_outlast_a_pause_and_the_first_days_after_it(history):
    history.finish(45, 43, 40, 3, 0)

    history.purge()

    assert history.left() == [43, 40, 3, 0]


@pytest.mark.parametrize(("topic", "kept"), [("orders", [43, 40]), (None, [])])
def test_a_service_purges_by_progress_only_if_it_reads_a_topic(history, engine, topic, kept):
    history.finish(45, 43, 40)
    app = an_app(engine, {"durable.retention": "8d"}, event_manager=custom_broker("shop"))
    app.subscriber("ledger", event_type=Step, topic=topic)(lambda _: None)

    with app:
        app._lifecycle.runtime.finish_purges(lambda: False)

    assert history.left() == kept


def test_a_skipped_delivery_that_is_kept_loses_its_contents_after_the_retention(history):
    history.finish(40)
    history.finish(50, 41, 9, 7, status="SKIPPED", last_error="no such card", traceback="...")

    assert [history.purge(batch_size=2) for _ in range(3)] == [2, 1, 0]
    assert history.left("status = 'SKIPPED'") == [41, 9, 7]
    contents = "COALESCE(payload, headers, last_error, traceback) IS NOT NULL"
    assert history.left(f"status = 'SKIPPED' AND {contents}") == [7]
