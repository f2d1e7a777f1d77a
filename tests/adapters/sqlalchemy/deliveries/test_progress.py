"""The purge of deliveries with a broker, and the time from which they cover a topic."""

import datetime as dt
import time
import types
from unittest import mock

import pytest

from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd_sqlalchemy.deliveries import progress
from pragmatic_ddd_sqlalchemy.deliveries.progress import Progress
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import HOUR, TABLES, Step, change, on_every_database, rows
from tests.support.shops.redis import a_stored_event

pytestmark = on_every_database

_DAY = dt.timedelta(days=1)
_RETENTION = 8 * _DAY


class History:
    def __init__(self, engine, transactions):
        self.engine = engine
        self.transactions = transactions
        self.now = dt.datetime.now(dt.UTC)
        self.progress = Progress(TABLES.deliveries)
        self.store = SqlAlchemyDeliveryStore(
            transactions, TABLES, "shop", HOUR, progress=self.progress
        )
        self.store.register([Registration(subscriber="ledger", event_type=Step.event_type)])

    def finish(self, *ages, status="DONE", topic="orders", **values):
        """Add deliveries, whose ids are their ages in days."""
        table = TABLES.deliveries
        for age in ages:
            message = a_stored_event(message_id=str(age), event_type=Step.event_type)
            self.store.store([ReceivedEvent(message=message, topic=topic)])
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


def test_a_skipped_delivery_that_is_kept_loses_its_contents_after_the_retention(history):
    history.finish(40)
    history.finish(50, 41, 9, 7, status="SKIPPED", last_error="no such card", traceback="...")

    assert [history.purge(batch_size=2) for _ in range(3)] == [2, 1, 0]
    assert history.left("status = 'SKIPPED'") == [41, 9, 7]
    contents = "COALESCE(payload, headers, last_error, traceback) IS NOT NULL"
    assert history.left(f"status = 'SKIPPED' AND {contents}") == [7]


def test_a_topic_is_covered_since_a_time_that_the_purge_has_not_reached(history):
    history.finish(30, 20)
    history.finish(19, created_at=history.now - 60 * _DAY)  # a replayed dead letter
    history.finish(1, topic="new")

    assert history.store.covered_since("orders", _RETENTION) == history.now - 22 * _DAY
    assert history.store.covered_since("new", _RETENTION) is None
    assert history.store.covered_since("unread", _RETENTION) is None


def test_the_covered_time_and_the_purge_stand_still_while_a_consumer_waits(history, monkeypatch):
    history.finish(20)
    history.finish(1, topic="jobs")  # copied from the outbox at the start
    first = history.store.covered_since("orders", _RETENTION)
    later = types.SimpleNamespace(name="shop", subscribers=["ledger"], now=history.now + 5 * _DAY)

    read = history.transactions.read
    assert history.progress.covered_since(read, later, "orders", _RETENTION) == first
    with history.engine.connect() as connection:
        assert history.progress.purgeable(connection, later, _RETENTION, 10) == []
        then = time.monotonic() + _RETENTION.total_seconds() / 4
        monkeypatch.setattr(progress, "time", types.SimpleNamespace(monotonic=lambda: then))
        assert len(history.progress.purgeable(connection, later, _RETENTION, 10)) == 1


def test_work_in_other_topics_does_not_move_the_covered_time_after_a_restart(history):
    history.finish(24, 20)
    history.finish(12, 5, topic="jobs")  # handled during the wait

    assert history.store.covered_since("orders", _RETENTION) == history.now - 22 * _DAY


def test_the_covered_time_of_a_quiet_topic_is_not_before_its_purged_deliveries(history):
    history.finish(11, 10)
    history.finish(7, topic="jobs")
    history.finish(1, topic="jobs")
    assert history.purge() == 1

    assert history.store.covered_since("orders", _RETENTION) == history.now - 11 * _DAY


def test_the_search_for_a_topic_is_paged_and_not_repeated(history, monkeypatch):
    """One transaction over millions of deliveries would time out, and stall a new subscription."""
    monkeypatch.setattr(progress, "_PAGE_SIZE", 2, raising=False)
    history.finish(20)
    history.finish(*range(10, 17), topic="jobs")
    read = mock.Mock(wraps=history.transactions.read)
    monkeypatch.setattr(history.transactions, "read", read)

    def pages_of_a_search():
        read.reset_mock()
        assert history.store.covered_since("new", _RETENTION) is None
        return read.call_count - 1  # the first reads the group

    assert [pages_of_a_search(), pages_of_a_search()] == [5, 1]
    assert history.store.covered_since("orders", _RETENTION) == history.now - 20 * _DAY
