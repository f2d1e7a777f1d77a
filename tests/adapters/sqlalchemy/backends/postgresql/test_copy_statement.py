"""PostgreSQL's copy statement writes what the general path would, or leaves the row to it."""

import datetime as dt
import itertools
import random
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.domain.identifiers import derived_uuid7_text
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.outbox_copy import CopyRequest
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.backends.postgresql.copy_statement import _oldest_id
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.adapters.sqlalchemy.backends.postgresql.test_single_statements import WAITING_FOR_LOCK
from tests.support.durable.service import (
    GROUP,
    HOUR,
    MILLISECOND,
    TABLES,
    Base,
    change,
    on_postgresql,
    rows,
)
from tests.support.durable.store_steps import MAIL, SHIP, claim, finish, request_for
from tests.support.waiting import eventually

pytestmark = on_postgresql

OUTBOX = outbox_table(Base.metadata)
READ_ROWS = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"
DELIVERY_ROWS = """SELECT to_jsonb(d) - '{id,created_at,status_at,due_at}'::text[], due_at > now()
FROM durable_delivery AS d ORDER BY queue_key, seq"""
QUEUE_ROWS = """SELECT to_jsonb(q) - '{due_at,claim_token}'::text[], due_at > now(),
claim_token IS NULL FROM durable_queue AS q ORDER BY queue_key"""


class Relay:
    """Both stores of a process without a broker. A label is an aggregate and a version."""

    def __init__(self, engine, transactions):
        self.engine = engine
        self.outbox = SqlAlchemyOutboxStore(engine, OUTBOX)
        self.store = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR, outbox=OUTBOX)
        self.store.register([SHIP])
        self._started_at = dt.datetime.now(dt.UTC)

    def message(self, label, **fields):
        version = int(label[1:])
        message = OutboxMessage(
            message_id=derived_uuid7_text(self._started_at + version * MILLISECOND, label),
            aggregate_type="order",
            aggregate_id=label[0],
            aggregate_version=version,
            event_type="step",
            payload=f'"{label}"'.encode(),
        )
        return attrs.evolve(message, **fields)

    def commit(self, labels, **fields):
        self.outbox.store([self.message(label, **fields) for label in labels.split()])

    def receive(self, label, **fields):
        self.store.store([ReceivedEvent(message=self.message(label, **fields))])

    def change(self, label, **values):
        change(self.engine, OUTBOX, OUTBOX.c.payload == f'"{label}"', **values)

    def copy(self, *claims, **limits):
        request = CopyRequest(**{"limit": 100, "max_bytes": 10_000} | limits)
        return self.outbox.internals.copy_due(
            lambda connection: self.store.copy_in(connection, request, claims, 2 * HOUR)
        )

    def sent(self):
        query = "SELECT payload FROM outbox_message WHERE status = 'SENT' ORDER BY id"
        return " ".join(payload.strip('"') for (payload,) in rows(self.engine, query))


@pytest.fixture
def relay(engine, transactions):
    return Relay(engine, transactions)


def claimed_messages(queues):
    return {queue.key: [delivery.message for delivery in queue.deliveries] for queue in queues}


@pytest.mark.parametrize("seed", range(4))
def test_it_writes_and_claims_the_same_rows_as_the_general_path(relay, database, seed):
    choose = random.Random(seed).choice
    names = ("ship", "mail", "zählen", "paused")
    event_types = ("step", "echo")
    relay.store.register(
        [
            attrs.evolve(
                SHIP,
                subscriber=name,
                event_type=event_type,
                delay=choose([0, 0, 1]) * HOUR,
                is_ordered=name != "mail",
            )
            for name, event_type in itertools.product(names, event_types)
        ]
    )
    subscriptions = TABLES.subscriptions
    change(database, subscriptions, subscriptions.c.subscriber == "paused", is_paused=1)
    requests = [
        attrs.evolve(
            request_for(name),
            dependencies={"step": (), "echo": choose([(), (), ["ship"]])},
            latest_only=choose([(), (), ["echo"]]),
        )
        for name in names
    ]
    messages = [
        relay.message(
            choose("abc订'") + str(version),
            aggregate_version=choose([version, None]),
            event_type=choose([*event_types, "unsubscribed"]),
            headers=choose([{}, {"tenant": 'a "b" \\ ü', "empty": ""}]),
        )
        for version in range(1, 40)
    ]

    def outcome(store):
        with database.begin() as connection:
            connection.exec_driver_sql("DELETE FROM durable_queue; DELETE FROM durable_delivery")
        claims = [claimed_messages(store(batch).queues) for batch in (messages[:8], messages[8:])]
        return claims, rows(database, DELIVERY_ROWS), rows(database, QUEUE_ROWS)

    def send(batch):
        events = [ReceivedEvent(message=message) for message in batch]
        return relay.store.store_and_claim(events, requests)

    def copy(batch):
        relay.outbox.store(batch)
        copied = relay.copy(*requests, reads_messages=True)
        assert [delivered.claimed.message for delivered in copied.sent] == batch
        assert not copied.needs_claim
        return copied

    assert outcome(send) == outcome(copy)


def test_it_claims_only_the_oldest_rows_up_to_the_limit(relay):
    relay.store.register([MAIL])
    relay.commit("a1 b1 c1 d1 e1")

    copied = relay.copy(request_for(limit=2), request_for("mail"))

    assert list(copied.waiting) == ["ship"]
    finish(relay.store, copied.queues)
    waiting = [queue.deliveries[0].message.aggregate_id for queue in claim(relay.store)]
    assert waiting == ["c", "d", "e"]


@pytest.mark.parametrize(
    "values",
    [
        {"claim_token": "expired"},
        {"claimed_at": sa.func.now()},
        {"receipt": "resent"},
        {"failures": 1},
        {"status": "PROCESSING"},
        {"status": "FAILED"},
        {"due_at": sa.func.now() + HOUR},
        {"payload": ""},
        {"headers": "{"},
        {"headers": '{"tenant": 1}'},
        {"headers": '{"tenant": "\n"}'},
        {"message_id": "chosen-by-the-user"},
    ],
    ids=lambda values: next(iter(values)),
)
def test_an_unusual_row_and_its_successors_are_left_to_a_claim(relay, values):
    relay.commit("a1 a2 a3 b1")
    relay.change("a2", **values)

    assert relay.copy().needs_claim
    assert relay.sent() == "a1 b1"


def test_an_event_that_has_a_delivery_is_not_marked_as_sent(relay):
    relay.receive("a1")
    relay.commit("a1 a2 b1")

    relay.copy()

    assert relay.sent() == "b1"


@pytest.mark.parametrize("has_registered", [True, False])
def test_an_event_that_may_be_stored_under_a_derived_id_is_left_to_a_claim(
    relay, database, transactions, has_registered
):
    old_id = derived_uuid7_text(dt.datetime.now(dt.UTC) - 2 * HOUR)
    relay.receive("x1", message_id=old_id)
    relay.receive("a1", message_id=old_id)
    with database.begin() as connection:  # as the purge would by now
        connection.execute(sa.delete(TABLES.deliveries).filter_by(message_id=old_id))
    relay.commit("a1", message_id=old_id)
    if not has_registered:  # so it has not read the database's time either
        relay.store = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR, outbox=OUTBOX)

    assert relay.copy().needs_claim
    assert relay.sent() == ""


@pytest.mark.usefixtures("database")
def test_a_copy_does_not_rely_on_a_retention_above_seven_days():
    now = dt.datetime.now(dt.UTC)

    assert _oldest_id(now, dt.timedelta(days=30)) > derived_uuid7_text(now - dt.timedelta(days=4))


def test_a_late_version_is_left_to_the_path_that_warns_of_it(relay):
    relay.receive("a2")
    relay.commit("a1 b2 b1 c1")

    relay.copy()

    assert relay.sent() == "b2 c1"


def test_an_event_whose_subscription_is_missing_is_not_dropped(relay, database):
    relay.store.register([MAIL])
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.subscriptions).filter_by(subscriber="mail"))
    relay.commit("a1")

    assert relay.copy().needs_claim
    assert relay.sent() == ""


@pytest.mark.parametrize("labels", ["a1 b1", "a1 a2 b1"])
def test_a_locked_row_is_neither_overtaken_nor_forgotten(relay, database, labels):
    relay.commit(labels)

    with database.begin() as other:
        other.execute(sa.select(OUTBOX.c.id).filter_by(payload='"a1"').with_for_update())
        assert relay.copy().needs_claim

    assert relay.sent() == "b1"


@pytest.mark.parametrize(
    ("values", "sent"),
    [
        ({"due_at": sa.func.now() - HOUR}, "a1 a2"),
        ({"claim_token": "other"}, ""),
        ({"status": "SKIPPED"}, ""),
    ],
    ids=["rescheduled", "claimed", "cancelled"],
)
def test_a_row_that_changes_after_the_snapshot_is_not_overtaken(relay, database, values, sent):
    with database.begin() as connection:  # with other sizes, it would start again
        connection.exec_driver_sql("TRUNCATE outbox_message, durable_queue, durable_delivery")
    relay.copy()
    relay.commit("a1 a2")

    @sa.event.listens_for(relay.engine, "before_cursor_execute", retval=True)
    def wait_after_snapshot(_connection, _cursor, statement, parameters, *_):
        return statement.replace("AS sizes", "AS sizes, pg_advisory_xact_lock(7)"), parameters

    with ThreadPoolExecutor(1) as pool, database.begin() as connection:
        connection.exec_driver_sql("SELECT pg_advisory_xact_lock(7)")
        copying = pool.submit(relay.copy)
        eventually(lambda: rows(database, WAITING_FOR_LOCK))
        relay.change("a1", **values)
    copying.result()

    assert relay.sent() == sent


@pytest.mark.parametrize("limit", [{"limit": 2}, {"max_bytes": 5}], ids=str)
def test_a_batch_ends_at_either_limit(relay, limit):
    relay.commit("a1 b1 c1")

    copied = relay.copy(**limit)

    assert (copied.is_full, copied.needs_claim, relay.sent()) == (True, False, "a1 b1")
    assert not relay.copy(**limit).is_full


def test_a_full_batch_reports_what_waits_at_the_end_of_the_line(relay):
    relay.commit("a1 b1")
    relay.commit("c1", event_type="echo")

    assert relay.copy(limit=1).last_in_line == "echo"


def test_a_due_retry_does_not_wait_for_the_end_of_a_backlog(relay):
    relay.commit("a1 b1 c1 d1")
    relay.change("d1", failures=1)

    assert relay.copy(limit=1).needs_claim


def test_it_reports_when_the_next_row_is_due(relay):
    relay.commit("a1 b1")
    relay.change("b1", due_at=sa.func.now() + HOUR)

    copied = relay.copy()

    assert not copied.needs_claim
    assert HOUR / 2 < copied.next_in < HOUR


@pytest.mark.parametrize("is_analyzed", [False, True])
def test_a_batch_does_not_read_the_backlog(relay, database, is_analyzed):
    with database.begin() as connection:
        connection.exec_driver_sql("TRUNCATE outbox_message, durable_queue, durable_delivery")
        connection.exec_driver_sql("ANALYZE outbox_message, durable_queue, durable_delivery")
    relay.outbox.store(
        [relay.message(f"a{number}", aggregate_id=str(number)) for number in range(1, 3001)]
    )
    relay.copy(limit=1000)
    if is_analyzed:
        with database.begin() as connection:
            connection.exec_driver_sql("ANALYZE outbox_message, durable_queue, durable_delivery")
    request = CopyRequest(limit=5, max_bytes=10_000)

    with relay.engine.begin() as connection:
        for _ in range(13):  # until the statement is prepared, and may have a generic plan
            before = connection.exec_driver_sql(READ_ROWS).scalar()
            relay.store.copy_in(connection, request, [request_for()], HOUR)

            assert 5 <= connection.exec_driver_sql(READ_ROWS).scalar() - before < 200
