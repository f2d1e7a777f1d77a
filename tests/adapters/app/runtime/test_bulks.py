"""A large commit does not delay other work in an application's outbox, and nothing starves."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.config import BACKDATING_SECONDS, LARGE_COMMIT_SIZE
from pragmatic_ddd.application.outbox.relay import copying
from pragmatic_ddd.ports.outbox_message import Delivered, FailedTry
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.operations.doctor.row_checks import unclaimed_rows
from pragmatic_ddd_sqlalchemy.store import priority
from tests.support.custom_broker import CustomBroker, custom_broker
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Step,
    an_app,
    change,
    on_every_database,
    rows,
)
from tests.support.waiting import eventually

LEASE = dt.timedelta(minutes=1)
BACKDATING = dt.timedelta(seconds=BACKDATING_SECONDS)
_UNSENT = "SELECT id FROM outbox_message WHERE status <> 'SENT'"
_UNCLAIMED = "SELECT id FROM outbox_message WHERE claim_token IS NULL"


@pytest.fixture
def writer(new_engine, monkeypatch):
    """An application that only stores, so that the test is the relay."""
    monkeypatch.setattr(priority, "_INTERVAL_SECONDS", 0.0)
    app = an_app(new_engine(), roles=[])
    yield app
    app.store.close()


def commit(app, *aggregates):
    with app.session() as session, session.begin():
        for aggregate in aggregates:
            event = Step(aggregate_id=aggregate, label=aggregate)
            app.outbox.recorder(session).record("order", aggregate, event)


def bulk(name, size=LARGE_COMMIT_SIZE):
    return [f"{name}{number}" for number in range(size)]


def send(store, batch_size=1):
    claimed = store.claim_pending(batch_size=batch_size, lease=LEASE)
    store.mark_sent([Delivered(claimed=message, receipt="") for message in claimed])
    return claimed


def send_all(store, batch_size=1):
    return [message for batch in iter(lambda: send(store, batch_size), []) for message in batch]


def aggregates_of(claimed):
    return [message.message.aggregate_id for message in claimed]


def broker_that(before_send, *, concurrent_sends=100):
    """Return a value for ``event_manager=``, whose sends pass the aggregate's id to a function.

    With as many concurrent sends as there are eager workers, the relay takes the large commits.
    """

    class Broker(CustomBroker):
        side_by_side = concurrent_sends
        longest_call = dt.timedelta(milliseconds=500)

        def _send(self, message, topic, addressee):
            before_send(message.aggregate_id)
            return super()._send(message, topic, addressee)

    return custom_broker("orders", Broker)


def eager_of(app):
    return app.outbox.eager.senders.eager


def age(app, by):
    """Move all rows into the past."""
    table = app.store.table
    with app.engine.connect() as connection:
        times = connection.execute(sa.select(table.c.id, table.c.due_at, table.c.created_at)).all()
    for row_id, due_at, created_at in times:
        earlier = {"due_at": due_at - by, "created_at": created_at - by}
        change(app.engine, table, table.c.id == row_id, **earlier)


@on_every_database
def test_small_commits_pass_the_bulks_around_them_and_stay_oldest_first(writer):
    largest_small = bulk("small", LARGE_COMMIT_SIZE - 1)
    commit(writer, *bulk("early"))
    commit(writer, "reset")
    commit(writer, *largest_small)
    commit(writer, *bulk("late"))
    commit(writer, "code")

    sent = aggregates_of(send_all(writer.store))

    assert sent == ["reset", *largest_small, "code", *bulk("early"), *bulk("late")]


def test_events_that_one_transaction_records_on_a_connection_add_up_to_a_bulk(writer):
    aggregates = bulk("order", 2 * LARGE_COMMIT_SIZE)
    with writer.engine.connect() as connection:
        for transaction in (aggregates, ["reset"]):
            for aggregate in transaction:
                event = Step(aggregate_id=aggregate, label=aggregate)
                writer.outbox.recorder(connection).record("order", aggregate, event)
            connection.commit()

    assert aggregates_of(send_all(writer.store)).index("reset") <= LARGE_COMMIT_SIZE


@on_every_database
def test_an_outbox_that_is_wired_by_hand_stays_oldest_first(writer):
    store = SqlAlchemyOutboxStore(writer.engine, writer.store.table)
    app = an_app(writer.engine, roles=[], store=store)
    commit(app, *bulk("early"))
    commit(app, "reset")

    assert aggregates_of(send_all(store)) == [*bulk("early"), "reset"]


@on_every_database
@pytest.mark.parametrize("batch_size", [1, 7])
def test_a_small_commit_does_not_pass_a_bulk_of_its_own_aggregate(writer, batch_size):
    commit(writer, *["shared"] * LARGE_COMMIT_SIZE)
    commit(writer, "shared")

    row_ids = [message.id for message in send_all(writer.store, batch_size)]

    assert len(row_ids) == LARGE_COMMIT_SIZE + 1
    assert row_ids == sorted(row_ids)


@on_every_database
def test_no_commit_passes_a_bulk_that_has_waited_as_long_as_the_backdating(writer):
    commit(writer, *bulk("early"))
    age(writer, BACKDATING + MILLISECOND)
    commit(writer, "reset")

    assert aggregates_of(send_all(writer.store)) == [*bulk("early"), "reset"]


def retry(app, claimed):
    failure = FailedTry(claimed=claimed, error="refused", counted=True, retry_in=MILLISECOND)
    app.store.retry_later([failure])


def let_lease_expire(app, _claimed):
    table = app.store.table
    just_now = dt.datetime.now(dt.UTC) - dt.timedelta(seconds=1)
    change(app.engine, table, table.c.claim_token.is_not(None), due_at=just_now)


def release(app, claimed):
    app.store.release([claimed])


def replay(app, claimed):
    failure = FailedTry(claimed=claimed, error="refused", counted=True, retry_in=MILLISECOND)
    app.store.mark_failed([failure])
    app.store.replay([claimed.message.message_id])


@on_every_database
@pytest.mark.parametrize("give_back", [retry, let_lease_expire, release, replay])
def test_a_row_that_is_due_again_keeps_its_place_among_small_commits(writer, give_back):
    commit(writer, *bulk("early"))
    commit(writer, "first")
    (claimed,) = writer.store.claim_pending(batch_size=1, lease=LEASE)
    give_back(writer, claimed)
    eventually(lambda: writer.store.next_due_in() is None)
    commit(writer, "second")

    assert aggregates_of(send_all(writer.store)) == ["first", "second", *bulk("early")]


@on_every_database
@pytest.mark.parametrize("is_wired_by_hand", [False, True])
def test_new_commits_do_not_starve_an_expired_lease(writer, is_wired_by_hand):
    by_hand = SqlAlchemyOutboxStore(writer.engine, writer.store.table)
    relay_store = by_hand if is_wired_by_hand else writer.store
    commit(writer, "first")
    (claimed,) = writer.store.claim_pending(batch_size=100, lease=LEASE)
    let_lease_expire(writer, claimed)

    sent = []
    for aggregate in ("second", "third"):
        commit(writer, aggregate)
        sent += aggregates_of(send(relay_store, batch_size=100))

    assert "first" in sent


@on_every_database
def test_backdating_ends_no_backoff_and_no_lease(writer):
    commit(writer, "leased", "failed", *bulk("other", 3))
    _, failed = writer.store.claim_pending(batch_size=2, lease=LEASE)
    failure = FailedTry(claimed=failed, error="refused", counted=True, retry_in=LEASE)
    writer.store.retry_later([failure])

    assert aggregates_of(send_all(writer.store)) == bulk("other", 3)


@on_every_database
def test_backdating_does_not_count_as_waiting(writer):
    commit(writer, "reset")
    [(message_id,)] = rows(writer.engine, "SELECT message_id FROM outbox_message")

    def overdue():
        with writer.engine.connect() as connection:
            return list(unclaimed_rows(writer.store.table, LEASE, LEASE, connection))

    entry = writer.store.find(message_id)
    assert entry.due_at == entry.created_at
    assert not overdue()
    age(writer, HOUR)
    assert "due for 36" in overdue()[0]


@on_every_database
def test_the_relay_sends_a_bulk_in_batches_before_the_shutdown_ends(
    new_engine, database, monkeypatch
):
    monkeypatch.setattr(copying, "_PAUSE_SECONDS", 0)  # a batch during a pause is smaller
    app = an_app(new_engine(), {"outbox.poll-interval": "1h", "outbox.batch-size": 50})
    app.subscriber("ship", event_type=Step)(lambda _: None)

    with app:
        commit(app, *bulk("order", 200))
        assert not eager_of(app)._threads

    assert not rows(database, _UNSENT)
    claims = rows(database, "SELECT count(*) FROM outbox_message GROUP BY claim_token")
    sizes = sorted(size for (size,) in claims)
    # The relay's first claim can overlap the commit. On MariaDB, it then skips the rows that are
    # still locked and takes the rest, which splits one batch in two.
    assert sizes[-3:] == [50] * 3
    assert len(sizes) <= 5
    assert sum(sizes[:-3]) == 50


def test_the_shutdown_waits_for_the_part_of_a_bulk_that_an_earlier_commit_holds_back(
    new_engine, database
):
    may_finish = threading.Event()

    def hold_shared(aggregate):
        assert aggregate != "shared" or may_finish.wait(PATIENCE.total_seconds())

    app = an_app(
        new_engine(), {"outbox.poll-interval": "1h"}, event_manager=broker_that(hold_shared)
    )

    with app:
        commit(app, "shared")
        commit(app, "shared", *bulk("order"))
        eventually(lambda: len(rows(database, _UNSENT)) == 2)
        may_finish.set()

    assert not rows(database, _UNSENT)


class HeldBroker:
    """Sends one event at a time, and holds its sends until the test allows them."""

    def __init__(self):
        self.sent = []
        self.may_send = threading.Event()
        self.create = broker_that(self._hold, concurrent_sends=1)

    def _hold(self, aggregate):
        assert self.may_send.wait(PATIENCE.total_seconds())
        self.sent.append(aggregate)


def test_without_a_relay_a_small_commit_takes_turns_with_a_bulk(new_engine):
    broker = HeldBroker()
    settings = {"outbox.eager.workers": 1}
    app = an_app(new_engine(), settings, event_manager=broker.create, roles="write")

    with app:
        commit(app, *bulk("order", 100))
        commit(app, "reset")
        eventually(lambda: not rows(app.engine, _UNCLAIMED))
        broker.may_send.set()

    assert len(broker.sent) == 101
    assert broker.sent.index("reset") <= 2


def test_a_bulk_keeps_the_eager_workers_if_the_relay_would_send_one_event_at_a_time(new_engine):
    broker = HeldBroker()
    broker.may_send.set()

    with an_app(new_engine(), event_manager=broker.create) as app:
        commit(app, *bulk("order"))

        assert eager_of(app)._threads
        eventually(lambda: len(broker.sent) == LARGE_COMMIT_SIZE)
