"""An event that waits for ``depends_on`` is woken, and also checks by itself."""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.rows import utc
from tests.support.durable.service import HOUR, TABLES, change, on_every_database, on_servers
from tests.support.durable.store_steps import MAIL, SHIP, claim, events, finish, labels

_SECOND = dt.timedelta(seconds=1)
_NOW = dt.datetime(2100, 1, 1, tzinfo=dt.UTC)
_WAITING_MAIL = attrs.evolve(MAIL, depends_on=["ship"])


def stopped_clock(_):
    return _NOW


def store_with_an_event(transactions, **options):
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR, **options)
    store.register([SHIP, _WAITING_MAIL])
    store.store(events("a1"))
    return store


def claim_dependent(store):
    return claim(store, "mail", depends_on=["ship"])


def check(store, database, *, age=0):
    """Let the dependent check its dependency. Return the seconds until its next check."""
    deliveries = TABLES.deliveries
    change(database, deliveries, deliveries.c.subscriber == "mail", due_at=_NOW - age * _SECOND)
    assert not claim_dependent(store)
    with database.connect() as connection:
        due_at = connection.scalar(sa.select(TABLES.queues.c.due_at).filter_by(subscriber="mail"))
    return (utc(due_at) - _NOW) / _SECOND


def test_the_first_check_follows_after_a_second(transactions, database):
    """A dependency that has claimed several events wakes its dependents only after the last."""
    store = store_with_an_event(transactions, clock=stopped_clock)

    assert check(store, database) == 1


@pytest.mark.parametrize(("age", "wait"), [(60, 60), (86_400, 300)])
def test_the_interval_grows_to_five_minutes_even_behind_a_dead_letter(
    transactions, database, age, wait
):
    """Nothing wakes the dependent if a new release no longer has ``depends_on``."""
    store = store_with_an_event(transactions, clock=stopped_clock)
    [queue] = claim(store)
    queue.result = DeliveryResult(status=DeliveryStatus.FAILED, error="no stock")
    assert not store.release([queue])

    assert check(store, database, age=age) == wait


@on_every_database
def test_a_batch_in_another_process_wakes_each_dependent(transactions):
    store = store_with_an_event(transactions)
    store.store(events("a2 b1"))
    assert not claim_dependent(store)
    other_process = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)

    finish(other_process, claim(other_process))

    assert sorted(labels(claim_dependent(store)).split()) == ["a1", "a2", "b1"]


@on_servers
def test_a_release_is_repeated_until_it_has_woken_a_locked_dependent(transactions, database):
    store = store_with_an_event(transactions)
    assert not claim_dependent(store)
    [queue] = claim(store)
    store.complete(queue.deliveries)
    queue.finished = 1
    queues = TABLES.queues.c

    with database.begin() as connection:  # as in a claim that is checking the dependency
        key = connection.scalar(sa.select(queues.queue_key).where(queues.subscriber == "mail"))
        connection.execute(sa.select(queues.head).where(queues.queue_key == key).with_for_update())
        assert store.release([queue]) == [queue]

    assert not store.release([queue])
    assert labels(claim_dependent(store)) == "a1"
