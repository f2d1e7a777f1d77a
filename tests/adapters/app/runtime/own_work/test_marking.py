"""The sender stores the deliveries of a confirmed row, and marks it as sent, in one transaction."""

import pytest

from pragmatic_ddd.errors import EventDeserializationError, EventPublishError, OutboxStoreError
from pragmatic_ddd.testing.messages import delivered
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, make_sqlite_safe, outbox_table
from pragmatic_ddd_sqlalchemy.deliveries import appending
from tests.adapters.app.runtime.own_work.service import (
    Mail,
    Webhook,
    delivery_count,
    enqueue_mail,
    failing_on,
    sending,
    service,
    statuses,
)
from tests.support.databases import age_rows
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Base,
    Step,
    an_app,
    on_every_database,
    publish,
    rows,
)
from tests.support.waiting import eventually


def handle_all(app):
    with app:
        assert app.wait_until_idle(PATIENCE)


@on_every_database
def test_an_event_keeps_its_receipt_and_a_job_skips_the_manager(new_engine, database, caplog):
    handled = []
    webhook = Webhook()
    with service(new_engine(), handled, event_manager=webhook) as app:
        publish(app, "a1")
        with app.session() as session, session.begin():
            enqueue(session, Mail(aggregate_id="key", label="mail"))  # so that it needs a sender
        assert app.wait_until_idle(PATIENCE)

    event, job = rows(database, "SELECT receipt FROM outbox_message ORDER BY id")
    assert event == ("webhook:accepted",) != job
    assert [message.event_type for message in webhook.sent] == [Step.event_type]
    assert sorted(handled) == ["a1", "mail"]
    assert caplog.records == []


@on_every_database
@pytest.mark.parametrize(
    ("table", "operation"), [("outbox_message", "UPDATE"), ("durable_delivery", "INSERT")]
)
def test_if_either_write_fails_neither_is_kept_and_the_retry_keeps_the_order(
    new_engine, database, table, operation
):
    handled = []
    webhook = Webhook()
    app = service(new_engine(), handled, event_manager=webhook)
    with sending(app) as relay:
        publish(app, "a1 a2")
        with failing_on(database, table, operation), pytest.raises(OutboxStoreError):
            relay.run_once()
        assert (statuses(database), delivery_count(database)) == (["PROCESSING"] * 2, 0)

        publish(app, "a3")
        relay.run_once()
    handle_all(app)

    assert handled == ["a1", "a2", "a3"]
    assert len(webhook.sent) == 3


@on_every_database
def test_a_sender_that_has_lost_its_lease_repeats_and_reorders_nothing(new_engine, database):
    handled = []
    slow = Webhook()
    app = service(new_engine(), handled, event_manager=slow)
    other = service(new_engine(), handled, event_manager=Webhook())

    def lose_the_lease(_):
        slow.before_send = lambda _: None
        publish(app, "a3")
        with database.begin() as connection:
            age_rows(connection, app.store.table, ["due_at"], HOUR)
        with sending(other) as relay:
            while relay.run_once().claimed:
                pass

    slow.before_send = lose_the_lease
    with sending(app) as relay:
        publish(app, "a1 a2")
        assert relay.run_once().lost == 2
    handle_all(app)

    assert handled == ["a1", "a2", "a3"]


@on_every_database
def test_own_events_wait_behind_a_dead_letter(new_engine, database):
    handled = []
    webhook = Webhook()

    def reject(message):
        if b'"a1"' in message.payload:
            raise EventPublishError(message.message_id, "webhook", "rejected")

    webhook.before_send = reject
    with service(new_engine(), handled, {"outbox.max-attempts": 1}, event_manager=webhook) as app:
        publish(app, "a1 a2 b1")
        eventually(
            lambda: handled and statuses(database) == ["FAILED", "PENDING", "SENT"],
            lambda: (handled, rows(database, "SELECT status, last_error FROM outbox_message")),
        )
        assert (handled, delivery_count(database)) == (["b1"], 1)

        webhook.before_send = lambda _: None
        [(message_id,)] = rows(
            database, "SELECT message_id FROM outbox_message WHERE status = 'FAILED'"
        )
        app.store.replay([message_id])
        eventually(lambda: handled == ["b1", "a1", "a2"])


@on_every_database
def test_a_relay_that_does_not_know_a_job_keeps_it_from_the_broker(new_engine, database):
    handled = []
    webhook = Webhook()
    newer = service(new_engine(), handled, event_manager=webhook)
    with sending(an_app(new_engine(), event_manager=webhook)) as relay:
        enqueue_mail(newer, "mail")
        relay.run_once()
    assert (statuses(database), webhook.sent) == (["SENT"], [])

    handle_all(newer)

    assert handled == ["mail"]


@on_every_database
def test_a_running_publisher_stores_events_for_a_new_workers_subscriber(new_engine):
    handled = []
    worker = service(new_engine(), handled, event_manager=Webhook())
    publisher = an_app(new_engine(), event_manager=Webhook())
    with sending(publisher) as relay:
        for label in ("a1", "a2"):
            publish(publisher, label)
            relay.run_once()
        handle_all(worker)
        publish(publisher, "a3")
        relay.run_once()
    handle_all(worker)

    assert handled == ["a3"]


def test_an_override_of_mark_sent_sees_each_row_after_its_deliveries(new_engine, database):
    counts = []

    class Watching(SqlAlchemyOutboxStore):
        def mark_sent(self, delivered):
            counts.append((len(delivered), delivery_count(database)))
            return super().mark_sent(delivered)

    engine = make_sqlite_safe(new_engine())
    store = Watching(engine, outbox_table(Base.metadata))
    app = service(engine, [], event_manager=Webhook(), store=store)
    with sending(app) as relay:
        publish(app, "a1")
        enqueue_mail(app, "mail")
        relay.run_once()

    assert counts == [(2, 2)]
    assert statuses(database) == ["SENT", "SENT"]


@pytest.fixture
def a2_is_too_large(monkeypatch):
    def check_size(_, stored):  # as if max_allowed_packet had been lowered since the commit
        if '"a2"' in stored[0]["payload"]:
            raise EventDeserializationError(Step.event_type, "", "too large")

    monkeypatch.setattr(appending, "check_packet_size", check_size)


@on_every_database
@pytest.mark.usefixtures("a2_is_too_large")
def test_a_row_that_cannot_be_stored_blocks_only_its_aggregate(new_engine, database):
    app = service(new_engine(), [], event_manager=Webhook())
    with sending(app) as relay:
        publish(app, "a1 a2 a3 b1")
        relay.run_once()

    assert statuses(database) == ["SENT", "FAILED", "PENDING", "SENT"]
    assert rows(database, "SELECT aggregate_id FROM durable_delivery ORDER BY id") == [
        ("a",),
        ("b",),
    ]


@pytest.mark.usefixtures("a2_is_too_large")
def test_a_batch_that_was_claimed_ahead_waits_behind_a_row_that_cannot_be_stored(
    new_engine, database
):
    app = service(new_engine(), [], event_manager=Webhook())
    with sending(app) as relay:
        publish(app, "a2 a3")
        (first,) = app.store.claim_pending(batch_size=1, lease=HOUR)
        (second,) = app.store.claim_pending(
            batch_size=1, lease=HOUR, confirmed_token=first.claim_token
        )
        for claimed in (first, second):
            relay._collaborators.own_work.mark_sent(app.store, delivered(claimed))
        assert (statuses(database), delivery_count(database)) == (["FAILED", "PENDING"], 0)

        app.store.skip([first.message.message_id], by="ann", reason="too large")
        relay.run_once()

    assert (statuses(database), delivery_count(database)) == (["SKIPPED", "SENT"], 1)
