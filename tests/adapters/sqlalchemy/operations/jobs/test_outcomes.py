"""The outcome of a job or event at every stage."""

import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.operations import JobOperations, SubscriberOperations
from tests.adapters.sqlalchemy.operations.jobs.receipts import SLOW_ORDER, SendReceipt
from tests.adapters.sqlalchemy.operations.shop import RETRY
from tests.support.databases import user_with
from tests.support.durable.service import (
    HOUR,
    an_app,
    change,
    on_every_database,
    on_postgresql,
    pass_time,
    publish,
)
from tests.support.durable.store_steps import claim, events
from tests.support.waiting import eventually


@on_every_database
def test_a_job_is_followed_from_its_timer_to_its_result(receipts):
    receipts.enqueue(SendReceipt(order_id=SLOW_ORDER), after=HOUR)
    (timer,) = receipts.app.timers.search().entries
    assert receipts.outcomes(timer.id) == ("scheduled", {"audit": "scheduled", "mail": "scheduled"})
    assert receipts.jobs.find(timer.id).subscribers[0].at == timer.due_at

    receipts.app.timers.fire([timer.id])
    with receipts.app:
        running = ("running", {"audit": "done", "mail": "running"})
        eventually(lambda: receipts.outcomes(timer.id) == running)
        receipts.may_finish.set()
        eventually(lambda: receipts.outcomes(timer.id)[0] == "done")

    view = receipts.jobs.find(timer.id)
    assert (view.is_job, view.key, view.summary) == (True, None, "order_id=999 details={}")


def test_a_failure_leads_although_the_outbox_row_is_sent(receipts):
    failing = receipts.enqueue(SendReceipt(aggregate_id="a", order_id=-1))
    blocked = receipts.enqueue(SendReceipt(aggregate_id="a", order_id=2))
    assert receipts.outcomes(failing) == ("waiting", {"audit": "waiting", "mail": "waiting"})
    assert "no relay has published it" in receipts.jobs.find(failing).subscribers[0].reason

    receipts.work()

    assert receipts.outcomes(failing) == ("failed", {"audit": "done", "mail": "failed"})
    assert receipts.jobs.find(failing).error == "ValueError: mailbox unavailable"
    assert "raise ValueError" in receipts.jobs.find(failing).subscribers[1].traceback
    reason = receipts.jobs.find(blocked).subscribers[1].reason
    assert f"the earlier event {failing} of its aggregate is a dead letter" in reason

    receipts.app.subscribers.named("mail").skip([failing], by="ann", reason="test order")
    assert receipts.outcomes(failing) == ("cancelled", {"audit": "done", "mail": "cancelled"})


@pytest.mark.parametrize(
    ("values", "outcome"),
    [
        ({"last_error": "broker down"}, "retrying"),
        ({"status": "PROCESSING"}, "waiting"),
        ({"status": "FAILED", "last_error": "too large"}, "failed"),
        ({"status": "SENT", "sent_at": dt.datetime(9999, 1, 1, tzinfo=dt.UTC)}, "waiting"),
        ({"status": "SENT", "sent_at": sa.func.now()}, "published"),
        ({"status": "SKIPPED", "sent_at": sa.func.now()}, "cancelled"),
        ({"status": "SKIPPED", "sent_at": sa.func.now(), "receipt": "erased later"}, "published"),
    ],
)
def test_without_a_delivery_the_outbox_row_decides(receipts, database, values, outcome):
    job_id = receipts.enqueue(SendReceipt(order_id=1))
    change(database, receipts.app.store.table, **values)

    assert receipts.outcomes(job_id) == (outcome, {"audit": outcome, "mail": outcome})


def test_a_failure_in_the_outbox_is_not_hidden_by_finished_subscribers(receipts, database):
    job_id = receipts.enqueue(SendReceipt(order_id=1))
    receipts.work()
    change(database, receipts.app.store.table, status="FAILED", sent_at=None, last_error="inbox")

    assert receipts.outcomes(job_id) == ("failed", {"audit": "done", "mail": "done"})


def test_an_event_without_a_durable_subscriber_is_only_published(receipts):
    publish(receipts.app, "a1")
    receipts.work()

    (entry,) = receipts.app.operations.search().entries
    view = receipts.jobs.find(entry.message.message_id)
    assert (view.outcome, view.subscribers, view.is_job, view.key) == ("published", (), False, "a")


def test_events_of_another_service_have_outcomes_without_an_outbox_row(shop):
    shop.fail("a1 a2", RETRY)
    shop.store.store(events("b1 b2"))
    claim(shop.store)

    def outcomes():
        views = shop.app.jobs.find_all(["a1", "a2", "b1", "b2", "unknown", "\0"])
        return [view.outcome for view in views.values()]

    assert outcomes() == ["retrying", "waiting", "running", "waiting"]
    pass_time(shop.engine)  # the lease has expired, so nobody runs it
    assert outcomes() == ["retrying", "waiting", "waiting", "waiting"]
    assert "lease has expired" in shop.app.jobs.find("b1").subscribers[0].reason


def test_only_the_own_group_counts_unless_none_is_given(shop):
    shop.store.store(events("a1"))
    shop.fail("a1", store=shop.store_of("billing"))
    of_all_groups = JobOperations(SubscriberOperations(shop.app.store))

    assert shop.app.jobs.find("a1").outcome == "waiting"
    assert of_all_groups.find("a1").outcome == "failed"


def test_a_database_without_the_durable_tables_has_only_the_outbox(new_engine, tmp_path):
    metadata = sa.MetaData()
    app = an_app(new_engine(f"sqlite:///{tmp_path}/shop.db"), metadata=metadata)
    metadata.tables["outbox_message"].create(app.engine)
    publish(app, "a1")

    (view,) = app.jobs.search({"label": "a1"}).jobs

    assert (view.outcome, view.subscribers) == ("waiting", ())
    assert app.jobs.find(view.message_id) == view


@on_postgresql
@pytest.mark.parametrize(
    ("granted", "outcome"),
    [
        ("outbox_message, durable_timer, durable_delivery", "published"),
        ("durable_timer, durable_delivery, durable_queue, durable_subscription", "failed"),
    ],
    ids=["relay", "consumer"],
)
def test_the_outcome_comes_from_the_tables_that_the_user_may_read(
    receipts, database, new_engine, granted, outcome
):
    job_id = receipts.enqueue(SendReceipt(order_id=-1))
    receipts.work()
    with user_with(database, f"SELECT ON {granted}") as url:
        store = SqlAlchemyOutboxStore(new_engine(url))
        with contextlib.closing(store):
            jobs = JobOperations(SubscriberOperations(store))
            assert jobs.find(job_id).outcome == outcome
            if "outbox_message" in granted:
                assert jobs.search({"order_id": -1}).jobs == (jobs.find(job_id),)
