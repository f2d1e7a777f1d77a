"""How long deliveries, saga instances and leases last.

An application purges when it starts. Each retention test includes an expired row, whose deletion
shows that the purge has run.
"""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.background import periodic
from pragmatic_ddd.application.outbox import RelayService
from pragmatic_ddd_app import Retry, RetryLater
from tests.support.durable.service import (
    PATIENCE,
    TABLES,
    Step,
    an_app,
    change,
    publish,
    rows,
    states,
)
from tests.support.durable.workflow import Begun, Moved, a_saga_app, idle, send
from tests.support.waiting import eventually


def days_ago(days):
    return dt.datetime.now(dt.UTC) - dt.timedelta(days=days)


def age_deliveries(database, aggregate_id, *, days):
    table = TABLES.deliveries
    past = days_ago(days)
    change(database, table, table.c.aggregate_id == aggregate_id, created_at=past, status_at=past)


def age_saga(database, key, *, days):
    table = TABLES.sagas
    times = dict.fromkeys(["created_at", "updated_at", "status_at"], days_ago(days))
    change(database, table, table.c.saga_key == key, **times)


def wait_for_purge_of(database, aggregate_id):
    eventually(lambda: not states(database, f"aggregate_id = '{aggregate_id}'"))


def deliver(app, event):
    """Send an event, even if it has been sent before."""
    with app.session() as session, session.begin():
        session.execute(sa.text("DELETE FROM outbox_message WHERE status = 'SENT'"))
        app.outbox.recorder(session).record("order", event.aggregate_id, event)
    idle(app)


def test_the_purge_keeps_unfinished_deliveries_of_any_age(app, database):
    @app.subscriber("ship", retry=Retry(attempts=1))
    def ship(event: Step):
        if event.label == "a1":
            raise ValueError("invalid address")
        if event.label == "b1":
            raise RetryLater(dt.timedelta(days=1))

    with app:
        publish(app, "a1 a2 b1 c1")
        idle(app)
    for aggregate_id in "abc":
        age_deliveries(database, aggregate_id, days=400)

    with app:
        wait_for_purge_of(database, "c")

    assert states(database) == [("FAILED", 1), ("PENDING", 0), ("RETRYING", 0)]


@pytest.mark.parametrize("status", ["DONE", "SKIPPED"])
def test_a_finished_delivery_drops_duplicates_for_seven_days(app, database, status):
    handled = []
    app.subscriber("ship", event_type=Step)(handled.append)
    recent = Step(aggregate_id="a", label="recent")
    with app:
        deliver(app, recent)
        deliver(app, Step(aggregate_id="b", label="expired"))
    change(database, TABLES.deliveries, status=status)
    age_deliveries(database, "a", days=6.9)
    age_deliveries(database, "b", days=7.1)

    with app:
        wait_for_purge_of(database, "b")
        deliver(app, recent)

    assert [event.label for event in handled] == ["recent", "expired"]
    assert states(database) == [(status, 0)]


def test_retention_starts_when_a_delivery_finishes(app, database):
    app.subscriber("ship", event_type=Step)(lambda _event: None)
    with app:
        publish(app, "a1 b1")
        idle(app)
    change(database, TABLES.deliveries, created_at=days_ago(400), due_at=days_ago(400))
    age_deliveries(database, "b", days=8)

    with app:
        wait_for_purge_of(database, "b")

    assert states(database) == [("DONE", 0)]


def test_the_purge_follows_the_outbox_retention(new_engine, database):
    app = an_app(new_engine(), {"outbox.retention": "30d"})
    app.subscriber("audit", event_type=Step)(lambda _event: None)
    with app:
        publish(app, "a1 b1")
        idle(app)
    age_deliveries(database, "a", days=31)
    age_deliveries(database, "b", days=29)

    with app:
        wait_for_purge_of(database, "a")

    assert states(database) == [("DONE", 0)]


def test_running_once_purges_all_old_rows(new_engine, database, monkeypatch):
    # The background purges never get their turn, as in a short run.
    monkeypatch.setattr(periodic.Purge, "step", lambda _: periodic.PURGE_INTERVAL)
    monkeypatch.setattr(periodic, "_PURGE_BATCH_SIZE", 1)
    app = a_saga_app(new_engine())
    app.subscriber("audit", event_type=Begun)(lambda _: None)
    with app:
        for key in "klm":
            send(app, Begun, "end", key)
            send(app, Moved, "never starts", key.upper())
        idle(app)
    app.timers.cancel([timer.id for timer in app.timers.search().entries])
    age_deliveries(database, "a", days=8)
    for key in "klmKLM":
        age_saga(database, key, days=31)

    assert RelayService(application=app._lifecycle.relay_application()).run_once() == 0

    assert not states(database)
    assert rows(database, "SELECT status FROM durable_saga") == [("COMPLETED",)] * 3


@pytest.mark.slow
def test_a_lease_is_renewed_before_it_expires(new_engine, database):
    app = an_app(new_engine(), {"durable.lease": "3s"})
    started = threading.Event()
    may_finish = threading.Event()

    @app.subscriber("ship")
    def ship(_event: Step):
        started.set()
        may_finish.wait(PATIENCE.total_seconds())

    def lease_end():
        with database.connect() as connection:
            return connection.scalar(sa.select(TABLES.queues.c.due_at))

    with app:
        publish(app, "a1")
        try:
            eventually(started.is_set)
            first_end = lease_end()
            eventually(lambda: lease_end() > first_end)
            extension = lease_end() - first_end
        finally:
            may_finish.set()
        idle(app)

    # A process also extends its own expired lease, but by then another could have taken over.
    assert extension < dt.timedelta(seconds=3)
    assert rows(database, "SELECT status, takeovers FROM durable_delivery") == [("DONE", 0)]
