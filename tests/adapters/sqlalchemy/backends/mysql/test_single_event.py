"""On MySQL and MariaDB, a single event takes two statements, which decline every unusual case."""

import contextlib
import datetime as dt
import logging
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus, Registration
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import HOUR, TABLES, an_app, change, rows, states
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    drain,
    events,
    finish,
    labels,
    request_for,
)
from tests.support.sqlalchemy.statements import rows_read_on_mysql, statements_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)

RESERVING = """SELECT 1 FROM information_schema.processlist
WHERE db = DATABASE() AND id <> CONNECTION_ID() AND LOCATE('INTO durable_queue', info) > 0"""


@pytest.fixture
def other_store(new_store, new_engine):
    return new_store(new_engine())


def version(number):
    """Return an event of aggregate ``a`` whose id is a UUIDv7, as the check for lateness needs."""
    return events(f"a{number}", message_id=f"0190000{number}-0000-7000-8000-000000000000")


def verbs_of_storing(engine, store, labels, requests):
    with statements_of(engine) as statements:
        stored = store.store_and_claim(events(labels), requests)
    verbs = [statement.split()[0] for statement in statements]
    # Whether the idle limit is set depends on how recently the connection was used.
    return stored, " ".join(verb for verb in verbs if verb != "SET")


def store_concurrently(store, other_store, database, first, second):
    """Store ``second`` after ``first``, but from a snapshot that precedes the first's commit."""
    with ThreadPoolExecutor(1) as pool, database.begin() as connection:
        other_store.store_in(connection, first)
        result = pool.submit(store.store, second)
        eventually(lambda: rows(database, RESERVING))
    result.result()


def test_a_new_queue_takes_two_statements(warm_store, engine, database):
    stored, verbs = verbs_of_storing(engine, warm_store, "a1", [request_for()])

    assert verbs == "START INSERT INSERT"
    assert labels(stored.queues) == "a1"
    assert not claim(warm_store)
    finish(warm_store, stored.queues)
    assert rows(database, "SELECT status FROM durable_delivery WHERE message_id = 'a1'") == [
        ("DONE",)
    ]


def test_an_existing_queue_takes_three_statements_and_is_not_claimed(warm_store, engine):
    warm_store.store(events("a1"))

    stored, verbs = verbs_of_storing(engine, warm_store, "a2", [request_for()])

    assert verbs == "START INSERT SELECT INSERT"
    assert not stored.queues
    assert drain(warm_store) == "a1 a2"


def test_several_subscribers_take_three_statements(warm_store, engine):
    warm_store.register([MAIL])
    warm_store.backlogs()  # reads the subscriptions

    stored, verbs = verbs_of_storing(engine, warm_store, "a1", [request_for(), request_for("mail")])

    assert verbs == "START INSERT INSERT SELECT"
    assert labels(stored.queues) == "a1 a1"
    finish(warm_store, stored.queues)


def test_storing_and_releasing_do_not_read_the_history_of_an_aggregate(warm_store, engine):
    warm_store.store(events(" ".join(f"a{number}" for number in range(1, 300))))
    finish(warm_store, claim(warm_store))

    with rows_read_on_mysql(engine) as counts:
        (queue,) = warm_store.store_and_claim(events("a300"), [request_for()]).queues
        finish(warm_store, [queue])

    assert 0 < sum(counts) < 100


def test_only_the_new_one_of_two_queues_is_claimed(warm_store):
    warm_store.store(events("a1"))
    warm_store.register([MAIL])
    warm_store.backlogs()

    stored = warm_store.store_and_claim(events("a2"), [request_for(), request_for("mail")])

    assert [queue.subscriber for queue in stored.queues] == ["mail"]
    finish(warm_store, stored.queues)
    assert drain(warm_store) == "a1 a2"


def test_a_delay_counts_from_the_time_of_the_database(warm_store, engine, database):
    warm_store.register([attrs.evolve(SHIP, delay=HOUR)])
    warm_store.backlogs()

    stored, verbs = verbs_of_storing(engine, warm_store, "a1", [request_for()])

    assert verbs == "START INSERT INSERT"
    assert not stored.queues
    ((queue_due_at, due_at, created_at, now),) = rows(
        database,
        "SELECT q.due_at, d.due_at, d.created_at, UTC_TIMESTAMP(6) "
        "FROM durable_queue AS q JOIN durable_delivery AS d USING (queue_key)",
    )
    assert now - dt.timedelta(minutes=1) < queue_due_at - HOUR <= created_at <= now
    assert due_at == created_at + HOUR


@pytest.mark.parametrize(
    "registration",
    [MAIL, attrs.evolve(SHIP, subscriber="SHIP")],
    ids=["added", "added in another case"],
)
def test_a_subscriber_that_another_process_has_added_gets_the_next_event(
    warm_store, other_store, registration
):
    other_store.register([registration])

    warm_store.store(events("a1"))

    assert labels(claim(other_store, registration.subscriber)) == "a1"


def test_a_subscriber_that_was_removed_gets_no_event(warm_store, other_store, database):
    other_store.register([MAIL])
    warm_store.backlogs()
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.subscriptions).filter_by(subscriber="mail"))

    warm_store.store(events("a1"))

    assert states(database, "subscriber = 'mail'") == []


def test_a_delay_that_another_process_has_added_applies(warm_store, other_store):
    other_store.register([attrs.evolve(SHIP, delay=HOUR)])

    assert not warm_store.store_and_claim(events("a1"), [request_for()]).queues
    assert not claim(warm_store)


@pytest.mark.parametrize("cause", ["operator", "error", "another event type"])
def test_a_subscriber_that_has_been_paused_is_not_claimed_for(
    warm_store, other_store, database, cause
):
    if cause == "error":
        pause = DeliveryResult(status=DeliveryStatus.RETRYING, error="down", retry_in=HOUR)
        other_store.set_probe("ship", pause)
    else:
        event_type = "step" if cause == "operator" else "other"
        other_store.register([Registration(subscriber="ship", event_type=event_type)])
        is_chosen = TABLES.subscriptions.c.event_type == event_type
        change(database, TABLES.subscriptions, is_chosen, is_paused=1)

    assert not warm_store.store_and_claim(events("a1"), [request_for()]).queues


def test_a_copy_of_an_event_that_only_another_subscriber_has_is_withheld(warm_store, database):
    warm_store.store(events("a1"))
    change(database, TABLES.deliveries, subscriber="retired", queue_key="retired", seq=None)
    warm_store.store(events("a2"))

    warm_store.store(events("a1"))

    assert len(states(database, "subscriber = 'ship'")) == 1


def test_a_copy_of_an_event_under_a_derived_id_is_a_duplicate(warm_store, database):
    def colliding():
        return [attrs.evolve(events("b1", message_id="a1")[0], has_stable_aggregate_id=True)]

    warm_store.store(events("a1"))
    warm_store.store(colliding())
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.deliveries).filter_by(message_id="a1"))

    warm_store.store(colliding())

    assert len(states(database, "aggregate_id = 'b'")) == 1


def test_a_resent_event_is_withheld_after_a_later_one(engine, database):
    outbox = an_app(engine).outbox.store
    first, second = (events(label, aggregate_version=1) for label in ("a1", "a2"))
    outbox.store([first[0].message, second[0].message])
    change(database, outbox.table, outbox.table.c.message_id == "a1", receipt=STORED_RECEIPT)
    with contextlib.closing(DeliveryTransactions(engine, TABLES, HOUR)) as transactions:
        store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR, outbox=outbox.table)
        store.register([SHIP])
        store.store(second)

        store.store([attrs.evolve(first[0], is_from_outbox=True)])

        assert drain(store) == "a2"


def test_a_late_version_is_reported_after_its_queue_has_ended(warm_store, caplog):
    warm_store.store(version(2))
    drain(warm_store)

    with caplog.at_level(logging.WARNING):
        warm_store.store(version(1))

    assert caplog.text.count("after a later version") == 1


def test_a_late_version_is_reported_after_waiting_for_the_lock(
    warm_store, other_store, database, caplog
):
    with caplog.at_level(logging.WARNING):
        store_concurrently(warm_store, other_store, database, version(2), version(1))

    assert caplog.text.count("after a later version") == 1


def test_an_event_that_was_stored_after_the_snapshot_is_a_duplicate(
    warm_store, other_store, database
):
    store_concurrently(warm_store, other_store, database, events("a1"), events("a1"))

    assert rows(database, "SELECT tail FROM durable_queue") == [(1,)]
    assert drain(warm_store) == "a1"


def test_a_conflict_under_snapshot_isolation_is_not_repeated(
    new_store, new_engine, other_store, database
):
    if not database.dialect.is_mariadb:
        pytest.skip("MySQL has no snapshot isolation")
    engine = new_engine(connect_args={"init_command": "SET innodb_snapshot_isolation = ON"})
    sa.event.listen(engine, "before_cursor_execute", lambda *_: None)  # see the fixture `engine`
    store = new_store(engine)
    store.store(events("a1"))

    with statements_of(engine) as statements:
        store_concurrently(store, other_store, database, events("a2"), events("a3"))

    upserts = [statement for statement in statements if "INTO durable_queue" in statement]
    conditional = [upsert for upsert in upserts if "durable_subscription" in upsert]
    assert len(conditional) == 1
    assert drain(store) == "a1 a2 a3"


@pytest.mark.parametrize("drops_level", [False, True])
def test_storing_waits_for_no_handler_and_no_operator(new_store, new_engine, database, drops_level):
    engine = new_engine(isolation_level="REPEATABLE READ")

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True, named=True)
    def drop_level(statement, parameters, **_):
        is_dropped = drops_level and "ISOLATION LEVEL" in statement
        return "DO 0" if is_dropped else statement, parameters

    store = new_store(engine)
    store.store(events("a1"))
    (queue,) = claim(store)

    with ThreadPoolExecutor(1) as pool, database.begin() as connection:
        store.complete_in(connection, queue.deliveries)
        connection.execute(sa.update(TABLES.subscriptions).values(pause_error="changing"))

        assert pool.submit(store.store, events("a2")).result(timeout=20) == {"step": ["ship"]}
