"""The tester keeps jobs, commands and own events where production does."""

import datetime as dt

from pragmatic_ddd_app import enqueue
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.registry.boundary.services import (
    Mail,
    Overdue,
    Pack,
    Packed,
    Paid,
    collecting,
    outcome_of,
    record,
    saga_router,
)
from tests.support.durable.service import rows


def test_a_saga_sends_a_command_and_gets_a_reply_or_its_timeout(service):
    routers = [saga_router({Packed: "warehouse", Overdue: None})]
    app = service("shop", {"event.topic.warehouse.pack": "x"}, events=[Paid, Pack], routers=routers)

    with OutboxTester(app) as outbox, app:
        record(app, Paid(aggregate_id="1"), Paid(aggregate_id="2"))
        assert [type(event) for event in outbox.deliver()] == [Paid, Paid, Pack, Pack]
        outbox.deliver(Packed(aggregate_id="1"))
        outbox.advance(dt.timedelta(days=2))

    assert [outcome_of(app, key) for key in "12"] == ["packed", "overdue"]
    assert rows(app.engine, "SELECT * FROM outbox_destination") == []


def test_a_subscriber_gets_the_commands_of_its_topic_but_not_those_sent_elsewhere(service):
    received = []
    settings = {"durable.served-elsewhere": "warehouse.pack"}
    app = service("shop", settings, routers=[collecting(received, Pack, topic="other")])

    with OutboxTester(app) as outbox:
        record(app, Pack(aggregate_id="sent"))
        outbox.deliver(Pack(aggregate_id="received"), duplicates=True)

    assert received == ["received"]


def test_only_a_job_that_waits_behind_no_event_runs_during_an_outage(service):
    received = []
    app = service(events=[Paid], routers=[collecting(received, Paid | Mail)])

    with OutboxTester(app) as outbox:
        with outbox.outage():
            record(app, Paid(aggregate_id="blocked"), Mail(aggregate_id="blocked"))
            with app.session() as session, session.begin():
                enqueue(session, Mail(aggregate_id="free"))
            outbox.deliver()
            assert received == ["free"]
        outbox.deliver()

    assert received == ["free", "blocked", "blocked"]
