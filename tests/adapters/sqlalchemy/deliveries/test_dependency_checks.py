"""An event that waits for ``depends_on`` is woken, and checks by itself only for lost wake-ups."""

import contextlib
import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import HOUR, TABLES, change, on_every_database, on_servers
from tests.support.durable.store_steps import MAIL, SHIP, claim, events, finish, labels, request_for

_MINUTE = dt.timedelta(minutes=1)
_DEPENDENT = request_for("mail", depends_on=["ship"])
_LATEST = attrs.evolve(request_for(), latest_only={"step"})
_DEAD = DeliveryResult(status=DeliveryStatus.FAILED, error="no stock")


def retry_in(backoff):
    return DeliveryResult(status=DeliveryStatus.RETRYING, error="no stock", retry_in=backoff)


@pytest.fixture
def store(transactions):
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", 2 * _MINUTE)
    store.register([SHIP, attrs.evolve(MAIL, depends_on=["ship"])])
    store.store(events("a1"))
    return store


@pytest.fixture
def operator(transactions):
    return DeliveryChanges(transactions, SubscriberSql(TABLES, "shop", "ship"))


def fail(store, result):
    [queue] = claim(store)
    queue.result = result
    assert not store.release([queue])


def check(store):
    """Let the dependent check its dependency. Return the minutes until its next check."""
    assert not store.claim([_DEPENDENT])[0].queues
    return round(store.claim([_DEPENDENT])[0].next_in / _MINUTE)


def age_the_dependent(database):
    deliveries = TABLES.deliveries
    yesterday = dt.datetime.now(dt.UTC) - 24 * HOUR
    change(database, deliveries, deliveries.c.subscriber == "mail", due_at=yesterday)


def block_for_an_hour(store, database):
    fail(store, _DEAD)
    age_the_dependent(database)
    assert check(store) == 60


def ship_rows(database):
    with database.connect() as connection:
        query = sa.select(*TABLES.deliveries.c["id", "queue_key", "message_id"])
        return [row._asdict() for row in connection.execute(query.filter_by(subscriber="ship"))]


def dependent_claim(store):
    return labels(store.claim([_DEPENDENT])[0].queues)


@contextlib.contextmanager
def dependent_locked(database):
    """As by a claim that is checking the dependency."""
    queues = TABLES.queues.c
    with database.begin() as connection:
        key = connection.scalar(sa.select(queues.queue_key).where(queues.subscriber == "mail"))
        connection.execute(sa.select(queues.head).where(queues.queue_key == key).with_for_update())
        yield


def test_the_first_check_follows_after_half_a_lease(store):
    assert check(store) == 1


@pytest.mark.parametrize(
    ("result", "minutes"),
    [
        (None, 5),
        (retry_in(_MINUTE), 5),
        (retry_in(20 * _MINUTE), 20),
        (retry_in(6 * HOUR), 60),
        (_DEAD, 60),
    ],
)
def test_checks_are_rare_only_while_the_dependency_cannot_run(store, database, result, minutes):
    if result is not None:
        fail(store, result)
    age_the_dependent(database)

    assert check(store) == minutes


@pytest.mark.parametrize(("is_old", "minutes"), [(False, 0), (True, 5)])
def test_checks_are_frequent_if_the_dependency_is_not_stored(store, database, is_old, minutes):
    store.register([MAIL])  # by another release, so nothing wakes the dependent
    fail(store, _DEAD)
    if is_old:
        age_the_dependent(database)

    assert check(store) == minutes


@on_every_database
def test_a_batch_in_another_process_wakes_each_dependent(store, transactions):
    store.store(events("a2 b1"))
    assert check(store) == 1
    other_process = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)

    finish(other_process, claim(other_process))

    assert sorted(dependent_claim(store).split()) == ["a1", "a2", "b1"]


@on_servers
def test_a_release_is_repeated_until_it_has_woken_a_locked_dependent(store, database):
    assert check(store) == 1
    [queue] = claim(store)
    store.complete(queue.deliveries)
    queue.finished = 1

    with dependent_locked(database):
        assert store.release([queue]) == [queue]

    assert not store.release([queue])
    assert dependent_claim(store) == "a1"


@on_every_database
@pytest.mark.parametrize("command", ["skip", "cancel", "delete"])
def test_an_operator_wakes_the_dependent(store, database, operator, command):
    block_for_an_hour(store, database)
    commands = {
        "skip": lambda rows: operator.skip("skipped", rows, only_failed=True),
        "cancel": lambda rows: operator.skip_unclaimed("cancelled", rows),
        "delete": operator.delete,
    }

    assert commands[command](ship_rows(database)) == 1

    assert dependent_claim(store) == "a1"


def test_a_command_that_is_interrupted_after_its_commit_has_woken_the_dependent(
    store, database, operator, transactions, monkeypatch
):
    block_for_an_hour(store, database)
    write = transactions.write

    def write_and_stop(work):
        write(work)
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(transactions, "write", write_and_stop)
        with pytest.raises(InterruptedError):
            operator.skip("skipped", ship_rows(database), only_failed=True)

    assert dependent_claim(store) == "a1"


@on_every_database
def test_a_replay_makes_the_checks_frequent_again(store, database, operator):
    block_for_an_hour(store, database)

    assert operator.replay(ship_rows(database)) == 1

    assert check(store) == 5


@on_servers
def test_a_dead_letter_is_superseded_only_once_its_dependent_can_be_woken(store, database):
    block_for_an_hour(store, database)
    store.store(events("a2"))

    with dependent_locked(database):
        assert not store.claim([_LATEST])[0].queues

    assert labels(store.claim([_LATEST])[0].queues) == "a2"
    assert dependent_claim(store) == "a1"
