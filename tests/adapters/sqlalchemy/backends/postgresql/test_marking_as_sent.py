"""PostgreSQL stores an event's deliveries and marks it as sent in one commit."""

import asyncio
import contextlib
import itertools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.outbox.relay.loop import RelayPace
from pragmatic_ddd.ports import PublishPath
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT, OutboxClaim
from pragmatic_ddd_app import Job, enqueue
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table, outbox_table
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Base,
    Step,
    an_app,
    change,
    on_postgresql,
    publish,
    rows,
    states,
)
from tests.support.durable.store_steps import SHIP, claim, events, labels
from tests.support.durable.workflow import Parcel
from tests.support.shared_tables import drop_own_tables
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually

pytestmark = on_postgresql

# Rows that one transaction has written have the same xmin. A handler's commit changes it.
MARKED_WITH_DELIVERY = """SELECT o.status, o.receipt, o.xmin = d.xmin
FROM outbox_message AS o JOIN durable_delivery AS d USING (message_id) ORDER BY o.id"""
WAITING_FOR_LOCK = """SELECT 1 FROM pg_stat_activity
WHERE datname = current_database() AND wait_event_type = 'Lock'"""
ADD_SENT_ROWS = """
INSERT INTO outbox_message (message_id, aggregate_type, aggregate_id, event_index, event_type,
    event_version, payload, headers, status, attempts, failures, due_at, created_at, sent_at)
SELECT number, 'old', number, 0, 'step', 1, '{}', '{}', 'SENT', 0, 0, now(), now(), now()
FROM generate_series(1, 2000) AS number
"""
SCANNED_ROWS = """SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
WHERE relid = 'outbox_message'::regclass"""


class Tick(Job, name="durable.tick"):
    pass


class Stride(DomainEvent, name="durable.stride", aliases=("durable.step",)):
    label: str


@pytest.fixture
def outbox(new_engine):
    return SqlAlchemyOutboxStore(new_engine(), Base.metadata.tables["outbox_message"])


@pytest.fixture
def store(engine, outbox):
    transactions = DeliveryTransactions(engine, TABLES, HOUR)
    with contextlib.closing(transactions):
        store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR, outbox=outbox.table)
        store.register([SHIP])
        store.event_types()  # the statement needs the subscriptions as they were last read
        yield store


def claimed_events(outbox, labels, **fields):
    """Insert and claim outbox rows, and return their events as the event manager passes them."""
    received = events(labels, **fields)
    stored = outbox.store([event.message for event in received])
    claims = outbox.claim([row.id for row in stored], lease=HOUR)
    return [
        attrs.evolve(event, is_from_outbox=True, outbox_claim=OutboxClaim(claimed))
        for event, claimed in zip(received, claims, strict=True)
    ]


def outbox_statuses(database):
    return [status for (status,) in rows(database, "SELECT status FROM outbox_message ORDER BY id")]


def raise_events(app, parcel_id, labels):
    with app.session() as session, session.begin():
        parcel = Parcel(id=parcel_id)
        for label in labels.split():
            parcel.collect_event(Step(aggregate_id=parcel_id, label=label))
        session.add(parcel)


def is_marking(statement):
    return "marked_count" in statement


def test_one_commit_stores_the_deliveries_and_marks_the_rows(store, outbox, database):
    received = claimed_events(outbox, "a1 a2 b1")

    store.store(received)

    assert rows(database, MARKED_WITH_DELIVERY) == [("SENT", STORED_RECEIPT, True)] * 3
    assert all(event.outbox_claim.is_marked for event in received)
    assert outbox.purge(older_than=-HOUR) == 3


def test_an_event_without_a_subscriber_is_marked_too(store, outbox, database):
    store.store(claimed_events(outbox, "a1", event_type="other"))

    assert outbox_statuses(database) == ["SENT"]


@pytest.mark.parametrize("takeover", [{"claim_token": "of a relay"}, {"status": "SKIPPED"}])
def test_a_stale_owner_does_not_mark_the_row(store, outbox, database, takeover):
    kept, lost = claimed_events(outbox, "a1 b1")
    change(database, outbox.table, outbox.table.c.message_id == "b1", **takeover)

    store.store([kept, lost])

    assert outbox_statuses(database) == ["SENT", takeover.get("status", "PROCESSING")]
    assert not lost.outbox_claim.is_marked


def test_a_row_is_not_marked_if_the_statement_stores_nothing(store, outbox, engine, database):
    """The transaction that follows could fail, and a marked row would then be a lost event."""
    received = claimed_events(outbox, "a1")
    change(database, TABLES.subscriptions, delay_ms=1)
    statuses_before_each_statement = []

    @sa.event.listens_for(engine, "before_cursor_execute")
    def note_statuses(*_):
        statuses_before_each_statement.extend(outbox_statuses(database))

    store.store(received)

    assert set(statuses_before_each_statement) == {"PROCESSING"}


def test_the_transaction_marks_the_row_if_the_statement_stores_nothing(store, outbox, database):
    received = claimed_events(outbox, "a1")
    change(database, TABLES.subscriptions, delay_ms=1)

    store.store(received)

    assert rows(database, MARKED_WITH_DELIVERY) == [("SENT", STORED_RECEIPT, True)]
    assert received[0].outbox_claim.is_marked


def test_a_duplicate_is_left_to_the_transaction_that_waits_for_standbys(
    store, outbox, engine, database
):
    store.store(events("a1"))
    duplicate = claimed_events(outbox, "a1")

    with statements_of(engine) as statements:
        store.store(duplicate)

    assert len(states(database)) == 1
    assert outbox_statuses(database) == ["SENT"]
    assert "UPDATE outbox_message" in statements[-1]
    assert not is_marking(statements[-1])


def test_a_late_version_is_still_reported(store, outbox, caplog):
    store.store(events("a2", message_id="00000002-0000-7000-8000-000000000000"))

    store.store(claimed_events(outbox, "a1", message_id="00000001-0000-7000-8000-000000000000"))

    assert "after a later version" in caplog.text


def test_a_locked_outbox_row_does_not_hold_up_the_deliveries(store, outbox, database):
    received = claimed_events(outbox, "a1")

    with ThreadPoolExecutor(1) as pool, database.begin() as connection:
        connection.execute(sa.select(outbox.table).with_for_update())
        pool.submit(store.store, received).result(PATIENCE.total_seconds())

    assert labels(claim(store)) == "a1"
    assert not received[0].outbox_claim.is_marked


def test_no_outbox_row_is_locked_during_the_wait_for_a_queue(store, outbox, database):
    store.store(events("a1"))
    received = claimed_events(outbox, "a2")

    with ThreadPoolExecutor(1) as pool, database.begin() as connection:
        connection.execute(sa.select(TABLES.queues).with_for_update())
        storing = pool.submit(store.store, received)
        eventually(lambda: rows(database, WAITING_FOR_LOCK))
        assert rows(database, "SELECT 1 FROM outbox_message FOR UPDATE SKIP LOCKED")

    storing.result()
    assert outbox_statuses(database) == ["SENT"]


def test_marking_reads_no_other_outbox_rows(store, outbox, engine, database):
    for number in range(1, 13):  # until the statement is prepared, and has a generic plan
        store.store(claimed_events(outbox, f"a{number}"))
    with database.begin() as connection:
        connection.exec_driver_sql(ADD_SENT_ROWS)
    rows_read = []

    @sa.event.listens_for(engine, "do_execute")
    def measure(cursor, statement, parameters, _context):
        with cursor.connection.transaction():
            (before,) = cursor.connection.execute(SCANNED_ROWS).fetchone()
            cursor.execute(statement, parameters)
            (after,) = cursor.connection.execute(SCANNED_ROWS).fetchone()
        rows_read.append(after - before)
        return True

    store.store(claimed_events(outbox, "b1"))

    assert set(outbox_statuses(database)) == {"SENT"}
    assert 0 < sum(rows_read) < 10


def test_the_statement_fits_the_cache_of_psycopg(store, outbox, engine):
    with statements_of(engine) as statements:
        store.store(claimed_events(outbox, "a1"))

    assert len(next(filter(is_marking, statements))) <= 4096


@pytest.fixture
def metrics():
    return CountingMetrics()


@pytest.fixture
def separate_marks(monkeypatch):
    """The messages that were marked as sent by a statement of their own."""
    marked = []
    mark_sent = SqlAlchemyOutboxStore.mark_sent

    def record(store, delivered):
        marked.extend(delivered)
        return mark_sent(store, delivered)

    monkeypatch.setattr(SqlAlchemyOutboxStore, "mark_sent", record)
    return marked


@pytest.fixture
def relay_sleeps(monkeypatch):
    """Keep the relay from polling. The event is set whenever it goes to sleep."""
    sleeps = threading.Event()

    def until_woken(*_):
        sleeps.set()
        return HOUR

    monkeypatch.setattr(RelayPace, "delay_after", until_woken)
    monkeypatch.setattr(RelayPace, "delay_until", until_woken)
    return sleeps


def wait_for_start(app, relay_sleeps):
    """Wait for the relay's first round, and let the store read its subscriptions."""
    assert relay_sleeps.wait(PATIENCE.total_seconds())
    assert app.wait_until_idle(PATIENCE)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_events_and_jobs_need_no_separate_mark(
    new_engine, database, metrics, separate_marks, relay_sleeps, *, driver
):
    engine = new_engine(database.url.set(drivername=f"postgresql+{driver}"))
    app = an_app(engine, events=[Step, Tick], metrics=metrics)
    handled = []
    app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))
    app.subscriber("later", event_type=Step, delay=HOUR)(lambda event: handled.append("early"))
    app.subscriber("clock", event_type=Tick)(lambda job: handled.append("job"))

    with app:
        wait_for_start(app, relay_sleeps)
        raise_events(app, 1, "first second")
        assert app.wait_until_idle(PATIENCE)
        with app.session() as session, session.begin():
            enqueue(session, Tick())
        assert app.wait_until_idle(PATIENCE)

    assert handled == ["first", "second", "job"]
    assert separate_marks == []
    assert outbox_statuses(database) == ["SENT"] * 3
    assert metrics.count("published", path=PublishPath.EAGER) == 3


def test_an_event_is_kept_for_a_paused_subscriber(engine, database, separate_marks, relay_sleeps):
    app = an_app(engine)
    handled = []
    app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))

    with app:
        wait_for_start(app, relay_sleeps)
        app.subscribers.named("ship").pause()
        for parcel_id in (1, 2):  # the first makes the store read the subscriptions again
            raise_events(app, parcel_id, "paused")
            eventually(lambda: set(outbox_statuses(database)) == {"SENT"})

    assert len(separate_marks) <= 1
    assert states(database) == [("PENDING", 0)] * 2
    assert handled == []


def test_a_renamed_event_needs_no_separate_mark(new_engine, database, separate_marks, relay_sleeps):
    previous = an_app(new_engine())
    previous.subscriber("mail", event_type=Step)(lambda event: None)
    with previous:
        pass
    app = an_app(new_engine(), events=[Stride])
    handled = []
    app.subscriber("mail", event_type=Stride)(lambda event: handled.append(event.label))

    with app:
        wait_for_start(app, relay_sleeps)
        publish(app, "a1", Stride)
        eventually(lambda: handled)
        assert app.wait_until_idle(PATIENCE)

    assert handled == ["a1"]
    assert separate_marks == []
    assert outbox_statuses(database) == ["SENT"]


def test_a_store_that_overrides_mark_sent_sees_every_event(engine, relay_sleeps):
    marked = []

    class AuditingStore(SqlAlchemyOutboxStore):
        def mark_sent(self, delivered):
            marked.extend(delivered)
            return super().mark_sent(delivered)

    app = an_app(engine, store=AuditingStore(engine, Base.metadata.tables["outbox_message"]))
    app.subscriber("ship", event_type=Step)(lambda event: None)

    with app:
        wait_for_start(app, relay_sleeps)
        raise_events(app, 1, "first second")
        assert app.wait_until_idle(PATIENCE)

    assert len(marked) == 2


@pytest.fixture
def own_store(new_engine, database):
    """A store with its own engine, table and archive."""
    metadata = sa.MetaData()
    table = outbox_table(metadata, "own_outbox")
    archive = outbox_archive_table(metadata, "own_outbox_archive")
    metadata.create_all(database)
    yield SqlAlchemyOutboxStore(new_engine(), table, archive=archive)
    drop_own_tables(metadata, database)


def test_rows_are_marked_on_the_engine_of_a_custom_store_and_can_be_archived(
    engine, own_store, database, separate_marks, relay_sleeps
):
    """The application's engine may have a user who is not allowed to update the outbox."""
    app = an_app(engine, store=own_store)
    app.subscriber("ship", event_type=Step)(lambda event: None)

    with statements_of(engine) as statements, app:
        wait_for_start(app, relay_sleeps)
        raise_events(app, 1, "first second")
        assert app.wait_until_idle(PATIENCE)
    own_store.purge(older_than=-HOUR)

    archived = rows(database, "SELECT status, receipt FROM own_outbox_archive")
    assert separate_marks == []
    assert not any(map(is_marking, statements))
    assert archived == [("SENT", STORED_RECEIPT)] * 2
    assert states(database) == [("DONE", 0)] * 2


def test_an_async_application_in_a_translated_schema_needs_no_separate_mark(
    database, separate_marks, relay_sleeps
):
    schema = f"Tenant {uuid.uuid4().hex}"
    options = {"schema_translate_map": {None: schema}}
    with database.execution_options(**options).begin() as connection:
        connection.execute(sa.schema.CreateSchema(schema))
        Base.metadata.create_all(connection)

    async def run():
        url = database.url.set(drivername="postgresql+asyncpg")
        app = an_app(create_async_engine(url, execution_options=options))
        app.subscriber("ship", event_type=Step)(lambda event: None)
        async with app:
            await asyncio.to_thread(wait_for_start, app, relay_sleeps)
            async with app.session() as session, session.begin():
                parcel = Parcel(id=1)
                parcel.collect_event(Step(aggregate_id=1, label=""))
                session.add(parcel)
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)
        await app.engine.dispose()

    asyncio.run(run())

    assert separate_marks == []
    assert rows(database, f'SELECT status FROM "{schema}".outbox_message') == [("SENT",)]


@pytest.mark.parametrize("queue_size", [1, 100], ids=["left to the relay", "queued"])
def test_the_successor_of_a_marked_row_needs_no_poll(engine, relay_sleeps, queue_size):
    app = an_app(engine, {"outbox.eager.queue-size": queue_size})
    handled = []
    app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))
    is_storing = threading.Event()
    may_store = threading.Event()

    def hold(_connection, _cursor, statement, *_):
        if is_marking(statement):
            is_storing.set()
            may_store.wait(PATIENCE.total_seconds())

    with app:
        wait_for_start(app, relay_sleeps)
        sa.event.listen(engine, "before_cursor_execute", hold)
        publish(app, "a1")
        assert is_storing.wait(PATIENCE.total_seconds())
        relay_sleeps.clear()
        publish(app, "a2")
        if queue_size == 1:  # the relay is woken, and finds a2 blocked
            assert relay_sleeps.wait(PATIENCE.total_seconds())
        may_store.set()
        eventually(lambda: handled == ["a1", "a2"])


def lose_first_response(engine, database):
    """Make the first statement that stores and marks fail after its commit."""
    losses = itertools.count()

    def lose_response(connection, _cursor, statement, *_):
        if is_marking(statement) and states(database) and next(losses) == 0:
            connection.exec_driver_sql("SELECT pg_terminate_backend(pg_backend_pid())")

    sa.event.listen(engine, "after_cursor_execute", lose_response)


@pytest.mark.parametrize("raised", ["first", "first second"])
def test_a_lost_response_is_no_lost_lease_and_no_lasting_outage(
    engine, database, metrics, relay_sleeps, raised
):
    app = an_app(engine, {"durable.poll-interval": "50ms"}, metrics=metrics)
    handled = []
    app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))

    with app:
        wait_for_start(app, relay_sleeps)
        lose_first_response(engine, database)
        raise_events(app, 1, raised)
        expected = raised.split()
        eventually(lambda: metrics.count("published") == len(expected))
        assert app.wait_until_idle(PATIENCE)
        eventually(lambda: app.health().is_ready)

    assert handled == expected
    assert metrics.count("publish_failed") == 1
    assert metrics.count("lease_lost") == 0


def test_a_mark_that_was_only_read_is_not_written_after_a_failover(
    engine, outbox, database, relay_sleeps, monkeypatch
):
    app = an_app(engine)
    handled = []
    app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))
    find = SqlAlchemyOutboxStore.find
    statuses_read = []

    def find_and_fail_over(store, message_id):
        entry = find(store, message_id)
        # The promoted standby has the business commit, but not the one that stored and marked.
        with database.begin() as connection:
            connection.execute(sa.delete(TABLES.deliveries))
            connection.execute(sa.delete(TABLES.queues))
            unsent = {"status": "PENDING", "sent_at": None, "receipt": None}
            connection.execute(sa.update(outbox.table).values(unsent))
        statuses_read.append(entry.status)
        return entry

    monkeypatch.setattr(SqlAlchemyOutboxStore, "find", find_and_fail_over)
    with app:
        wait_for_start(app, relay_sleeps)
        lose_first_response(engine, database)
        raise_events(app, 1, "first")
        eventually(lambda: statuses_read)

    assert statuses_read == ["SENT"]
    assert outbox_statuses(database) == ["PENDING"]

    change(database, outbox.table, due_at=outbox.table.c.created_at)  # the claim expires
    with app:
        eventually(lambda: handled == ["first"])
