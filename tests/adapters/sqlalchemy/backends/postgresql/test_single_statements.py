"""PostgreSQL's single statements leave races and unusual rows to a transaction."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Base,
    change,
    on_postgresql,
    pass_time,
    rows,
    states,
)
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    labels,
    request_for,
)
from tests.support.waiting import eventually

pytestmark = on_postgresql

WAITING_FOR_LOCK = """SELECT 1 FROM pg_stat_activity
WHERE datname = current_database() AND wait_event = 'advisory'"""
ADD_QUEUES = """
INSERT INTO durable_queue (queue_key, consumer_group, subscriber, event_type, head, tail, claimed,
    due_at)
SELECT md5(number::text), 'shop', 'ship', 'step', 0, 1, 0, now() + interval '1 hour'
FROM generate_series(1, 5000) AS number
"""
READ_QUEUES = """SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
WHERE relid = 'durable_queue'::regclass"""


@pytest.fixture
def other_store(new_store, new_engine):
    return new_store(new_engine())


@pytest.fixture
def race(engine, database):
    """Run a statement, and commit a change after it has taken its snapshot."""

    def wait_for_lock(_connection, _cursor, statement, parameters, *_):
        waiting = statement.replace("AS sizes", "AS sizes, pg_advisory_xact_lock(7)")
        return waiting, parameters

    def run(statement, concurrent_change):
        with ThreadPoolExecutor(1) as pool, database.begin() as connection:
            connection.exec_driver_sql("SELECT pg_advisory_xact_lock(7)")
            result = pool.submit(statement)
            eventually(lambda: rows(database, WAITING_FOR_LOCK))
            concurrent_change()
        return result.result()

    sa.event.listen(engine, "before_cursor_execute", wait_for_lock, retval=True)
    return run


def test_a_release_keeps_a_queue_that_grew_after_its_snapshot(race, warm_store, other_store):
    warm_store.store(events("a1"))
    queues = claim(warm_store)

    race(lambda: finish(warm_store, queues), lambda: other_store.store(events("a2")))

    assert not queues[0].is_drained
    assert labels(claim(warm_store)) == "a2"


def test_a_claim_sees_an_attempt_that_was_used_after_its_snapshot(
    race, warm_store, other_store, database
):
    def fail_elsewhere():
        (queue,) = claim(other_store)
        queue.result = DeliveryResult(status=DeliveryStatus.RETRYING, error="no", counted=True)
        other_store.release([queue])
        pass_time(database)

    warm_store.store(events("a1"))
    pass_time(database)

    (claimed,) = race(lambda: claim(warm_store), fail_elsewhere)

    assert claimed.deliveries[0].attempts == 1


def test_an_event_that_was_stored_after_the_snapshot_is_a_duplicate(race, warm_store, other_store):
    race(lambda: warm_store.store(events("a1 a2")), lambda: other_store.store(events("a1")))

    assert labels(claim(warm_store)) == "a1 a2"


def test_a_subscriber_that_another_process_has_added_gets_the_next_event(warm_store, other_store):
    other_store.register([MAIL])

    warm_store.store(events("a1"))

    assert labels(claim(other_store, "mail")) == "a1"


def test_a_subscription_that_was_missing_at_the_last_read_is_restored(warm_store, database):
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.subscriptions))
    warm_store.backlogs()

    warm_store.store(events("a1"))

    assert labels(claim(warm_store)) == "a1"


def test_a_copy_of_an_event_that_only_another_subscriber_has_is_withheld(warm_store, database):
    warm_store.store(events("a1"))
    change(database, TABLES.deliveries, subscriber="retired", queue_key="retired", seq=None)
    warm_store.store(events("a2"))

    warm_store.store(events("a1"))

    assert len(states(database, "subscriber = 'ship'")) == 1


def test_a_delay_that_another_process_has_added_applies_to_the_next_event(warm_store, other_store):
    other_store.register([attrs.evolve(SHIP, delay=HOUR)])

    assert not warm_store.store_and_claim(events("a1"), [request_for()]).queues
    assert not claim(warm_store)


def test_newer_queues_do_not_keep_an_expired_lease_from_being_recovered(warm_store, database):
    warm_store.store(events("a1"))
    claim(warm_store)
    pass_time(database)
    warm_store.store(events("b1"))

    claim(warm_store)

    query = "SELECT takeovers FROM durable_delivery WHERE message_id = 'a1'"
    assert rows(database, query) == [(1,)]


def test_a_stale_owner_does_not_release_the_claim_of_the_new_one(warm_store, database):
    warm_store.store(events("a1"))
    stale = claim(warm_store)
    pass_time(database)
    assert labels([*claim(warm_store), *claim(warm_store)]) == "a1"

    warm_store.release(stale)

    assert not claim(warm_store)


def test_an_unreadable_row_does_not_hold_up_the_queues_claimed_with_it(warm_store, database):
    warm_store.store(events("a1 b1"))
    change(database, TABLES.deliveries, TABLES.deliveries.c.message_id == "a1", headers="{")

    assert labels(claim(warm_store)) == "b1"
    assert rows(database, "SELECT message_id FROM durable_delivery WHERE status = 'FAILED'") == [
        ("a1",)
    ]


@pytest.mark.parametrize("has_dead_rows", [False, True])
def test_plans_for_an_empty_table_do_not_scan_a_burst(warm_store, engine, database, has_dead_rows):
    admin = database.execution_options(isolation_level="AUTOCOMMIT")
    emptying = "DELETE FROM durable_queue" if has_dead_rows else "TRUNCATE durable_queue"
    with admin.connect() as connection:
        # It would replace the statistics that this test sets up.
        connection.exec_driver_sql("ALTER TABLE durable_queue SET (autovacuum_enabled = false)")
        for statement in (ADD_QUEUES, "ANALYZE durable_queue", emptying, "ANALYZE durable_queue"):
            connection.exec_driver_sql(statement)
    for number in range(1, 13):  # until the statements are prepared, and have generic plans
        warm_store.store(events(f"a{number}"))
        finish(warm_store, claim(warm_store))
    with admin.connect() as connection:
        connection.exec_driver_sql(ADD_QUEUES)
    rows_read = []

    @sa.event.listens_for(engine, "do_execute")
    def measure(cursor, statement, parameters, _context):
        with cursor.connection.transaction():
            (before,) = cursor.connection.execute(READ_QUEUES).fetchone()
            cursor.execute(statement, parameters)
            (after,) = cursor.connection.execute(READ_QUEUES).fetchone()
        rows_read.append(after - before)
        return True

    warm_store.store(events("b1"))
    finish(warm_store, claim(warm_store))

    assert 0 < sum(rows_read) < 50


def test_the_statements_follow_a_schema_translation(new_store, new_engine, database):
    schema = f"Tenant {uuid.uuid4().hex}"
    engine = new_engine(execution_options={"schema_translate_map": {None: schema}})
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(schema))
        Base.metadata.create_all(connection)
    store = new_store(engine)

    for label in ("a1", "a2"):
        store.store(events(label))
        finish(store, claim(store))

    assert rows(database, f'SELECT status FROM "{schema}".durable_delivery') == [("DONE",)] * 2
    assert states(database) == []


def test_a_delayed_event_behind_a_due_one_is_not_claimed(warm_store):
    warm_store.store(events("a1"))
    warm_store.register([attrs.evolve(SHIP, delay=HOUR)])
    warm_store.store(events("a2"))

    assert labels(claim(warm_store)) == "a1"


@pytest.mark.parametrize("step", ["store", "claim"])
def test_a_claim_whose_response_is_lost_does_not_wait_for_its_lease(
    warm_store, engine, database, step
):
    def lose_response(connection, *_):
        if rows(database, "SELECT 1 FROM durable_queue WHERE claimed > 0"):
            connection.exec_driver_sql("SELECT pg_terminate_backend(pg_backend_pid())")

    def store_and_claim():
        warm_store.store_and_claim(events("a1"), [request_for()] if step == "store" else [])
        claim(warm_store)

    sa.event.listen(engine, "after_cursor_execute", lose_response)
    with pytest.raises(OutboxStoreError):
        store_and_claim()
    sa.event.remove(engine, "after_cursor_execute", lose_response)

    (queue,) = claim(warm_store)
    assert queue.deliveries[0].takeovers == 0
