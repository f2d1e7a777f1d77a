"""MySQL behind a proxy that runs reads in autocommit, or drops the isolation level."""

import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd.testing.messages import A_MINUTE, a_message
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryReference
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows, column_names
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Note,
    an_app,
    change,
    pass_time,
    rows,
)
from tests.support.durable.store_steps import claim, drain, events, finish
from tests.support.durable.workflow import Parcel, fire, make_due, outbox_events

pytestmark = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)

_COUNT_NOTES = sa.select(sa.func.count()).select_from(Note)


@pytest.fixture
def proxied(new_engine):
    """An engine whose transactions stay at REPEATABLE READ."""
    engine = new_engine(isolation_level="REPEATABLE READ")

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True, named=True)
    def drop_level(statement, parameters, **_):
        return "DO 0" if "TRANSACTION ISOLATION LEVEL" in statement else statement, parameters

    return engine


def before_next_lock(engine, action):
    """Call ``action`` between a transaction's snapshot and the next statement that locks rows."""
    pending = [action]

    @sa.event.listens_for(engine, "before_cursor_execute", named=True)
    def interleave(conn, statement, **_):
        if "SKIP LOCKED" in statement and pending:
            conn.scalar(_COUNT_NOTES)  # the first read takes the snapshot
            pending.pop()()


def test_a_read_in_autocommit_does_not_use_up_the_isolation_level(new_engine, database):
    engine = new_engine(isolation_level="REPEATABLE READ")
    statements = []

    @sa.event.listens_for(engine, "after_cursor_execute", named=True)
    def commit_leading_reads(cursor, statement, **_):
        """ProxySQL's default, until the transaction has begun or written something."""
        statements.append(statement)
        has_begun = any(text.startswith(("START TRANSACTION", "DELETE")) for text in statements)
        if statement.startswith("SELECT") and not has_begun:
            cursor.connection.commit()

    def count_around_a_commit(connection):
        connection.scalar(_COUNT_NOTES)
        connection.execute(sa.delete(TABLES.queues))
        before = connection.scalar(_COUNT_NOTES)
        with database.begin() as other:
            other.execute(sa.insert(Note).values(label="new"))
        return before, connection.scalar(_COUNT_NOTES)

    transactions = DeliveryTransactions(engine, TABLES, HOUR)
    try:
        assert transactions.write(count_around_a_commit) == (0, 1)
    finally:
        transactions.close()


def test_a_claim_keeps_a_queue_that_is_newer_than_its_snapshot(proxied, new_store, engine):
    worker = new_store(proxied)
    consumer = new_store(engine)

    def store_due_event():
        consumer.store(events("a1"))
        pass_time(engine)

    before_next_lock(proxied, store_due_event)

    assert drain(worker) == "a1"
    assert rows(engine, "SELECT * FROM durable_queue") == []


def test_a_release_keeps_a_queue_that_has_grown_since_its_snapshot(proxied, new_store, engine):
    worker = new_store(proxied)
    consumer = new_store(engine)
    consumer.store(events("a1"))
    queues = claim(worker)
    before_next_lock(proxied, lambda: consumer.store(events("a2")))

    finish(worker, queues)

    assert drain(worker) == "a2"


def test_a_claim_does_not_block_a_queue_that_was_replayed_since_its_snapshot(
    proxied, new_store, engine
):
    worker = new_store(proxied)
    worker.store(events("a1"))
    (queue,) = claim(worker)
    queue.result = DeliveryResult(status=DeliveryStatus.FAILED, error="broken")
    worker.release([queue])

    def replay():
        change(engine, TABLES.deliveries, status=DeliveryStatus.PENDING.value)
        change(engine, TABLES.queues, due_at=dt.datetime.now(dt.UTC) - HOUR)

    before_next_lock(proxied, replay)

    assert drain(worker) == "a1"


def test_an_operator_does_not_end_a_claim_that_is_newer_than_its_snapshot(
    proxied, new_store, engine
):
    worker = new_store(engine)
    worker.store(events("a1"))
    pass_time(engine)  # the snapshot's due time would pass for an expired lease
    references = sa.select(*TABLES.deliveries.c[column_names(DeliveryReference)])
    with engine.connect() as connection:
        deliveries = as_rows(DeliveryReference, connection.execute(references))
    queues = []
    before_next_lock(proxied, lambda: queues.extend(claim(worker)))

    with contextlib.closing(DeliveryTransactions(proxied, TABLES, HOUR)) as transactions:
        DeliveryChanges(transactions, SubscriberSql(TABLES, "shop", "ship")).replay(deliveries)

    assert rows(engine, "SELECT claim_token FROM durable_queue") == [(queues[0].claim_token,)]
    finish(worker, queues)


def test_a_relay_does_not_overtake_a_row_that_is_newer_than_its_snapshot(proxied, new_engine):
    engine = new_engine(isolation_level="READ COMMITTED")
    relay_store = an_app(proxied).outbox.store
    writer = an_app(engine).outbox.store

    def store_two_versions():
        (first,) = writer.store([a_message(version=1)])
        assert writer.claim([first.id], lease=A_MINUTE)  # as an eager publisher does
        writer.store([a_message(version=2)])

    before_next_lock(proxied, store_two_versions)

    assert relay_store.claim_pending(batch_size=10, lease=A_MINUTE) == []
    assert len(rows(engine, "SELECT id FROM outbox_message")) == 2


def test_a_timer_fires_with_the_event_that_replaced_it_since_the_snapshot(proxied, engine):
    relay = an_app(proxied)
    web = an_app(engine)

    def remind(label):
        with web.session() as session, session.begin():
            parcel = session.get(Parcel, 1) or Parcel(id=1)
            parcel.remind(label)
            session.add(parcel)
        make_due(engine)

    remind("old")
    before_next_lock(proxied, lambda: remind("new"))

    # Like the timer loop's, this transaction is repeated if MariaDB's snapshot isolation ends it.
    with contextlib.closing(DeliveryTransactions(proxied, TABLES, HOUR)) as transactions:
        transactions.write(lambda connection: fire(relay, connection))

    assert [event.label for event in outbox_events(web)] == ["new"]
