"""On MySQL and MariaDB, finished queues are released in two statements, without a transaction."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import TABLES, change, pass_time, rows
from tests.support.durable.store_steps import claim, drain, events, labels
from tests.support.sqlalchemy.statements import statements_of

pytestmark = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)


@pytest.fixture
def completed(warm_store):
    """The claims of two queues whose deliveries are done."""
    warm_store.store(events("a1 b1"))
    queues = sorted(claim(warm_store), key=lambda queue: labels([queue]))
    for queue in queues:
        warm_store.complete(queue.deliveries)
        queue.finished = 1
    return queues


def before_delete(engine, action):
    pending = [action]

    @sa.event.listens_for(engine, "before_cursor_execute", named=True)
    def interleave(statement, **_):
        if statement.split()[0] == "DELETE" and pending:
            pending.pop()()


def test_a_release_takes_two_statements(warm_store, completed, engine, database):
    with statements_of(engine) as statements:
        assert not warm_store.release(completed)

    assert [statement.split()[0] for statement in statements] == ["SELECT", "DELETE"]
    assert all(queue.is_drained for queue in completed)
    assert rows(database, "SELECT * FROM durable_queue") == []


def test_a_queue_that_grows_before_the_deletion_is_kept(
    warm_store, completed, engine, new_store, new_engine
):
    other_store = new_store(new_engine())
    before_delete(engine, lambda: other_store.store(events("a2")))

    assert not warm_store.release(completed)

    assert not completed[0].is_drained
    assert drain(warm_store) == "a2"


@pytest.mark.parametrize("values", [{"head": -1}, {"claim_token": "another"}], ids=str)
def test_a_queue_that_changes_before_the_deletion_is_left_to_a_transaction(
    warm_store, completed, engine, database, values
):
    before_delete(engine, lambda: change(database, TABLES.queues, **values))

    with statements_of(engine) as statements:
        warm_store.release(completed)

    assert "START TRANSACTION" in statements


def test_a_completion_that_a_failover_has_lost_is_repeated(warm_store, database):
    warm_store.store(events("a1"))
    (queue,) = claim(warm_store)
    queue.finished = 1

    warm_store.release([queue])

    assert not queue.is_drained
    assert drain(warm_store) == "a1"


def test_a_locked_queue_does_not_hold_up_the_others(warm_store, completed, database):
    locked = completed[0]
    locking = sa.select(TABLES.queues).filter_by(queue_key=locked.key).with_for_update()

    with ThreadPoolExecutor(1) as pool, database.begin() as stalled:
        stalled.execute(locking)

        assert pool.submit(warm_store.release, completed).result(timeout=20) == [locked]

    assert rows(database, "SELECT queue_key FROM durable_queue") == [(locked.key,)]


def test_a_stale_owner_does_not_delete_the_queue_of_the_new_one(warm_store, database):
    warm_store.store(events("a1"))
    (stale,) = claim(warm_store)
    pass_time(database)
    (current,) = [*claim(warm_store), *claim(warm_store)]
    warm_store.complete(current.deliveries)
    stale.finished = 1

    warm_store.release([stale])

    assert rows(database, "SELECT claim_token FROM durable_queue") == [(current.claim_token,)]
