"""With a broker, a saga's timeout waits for the own events that an outage keeps in the outbox."""

import datetime as dt

import pytest

from pragmatic_ddd.errors import BrokerUnavailableError, EventPublishError, EventRejectedError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_app.runtime import catching_up
from tests.adapters.app.runtime.own_work.service import Webhook
from tests.support.durable.service import HOUR, TABLES, change, on_every_database, rows
from tests.support.durable.sqlite_clock import wait_for_next_millisecond
from tests.support.durable.workflow import Begun, Moved, Trip, a_saga_app, idle, logs, send
from tests.support.waiting import eventually


@pytest.fixture
def webhook():
    return Webhook()


@pytest.fixture
def app(new_engine, webhook, monkeypatch):
    monkeypatch.setattr(catching_up, "_MAX_SECONDS", 0)  # as if it had been running for long
    settings = {"durable.poll-interval": "50ms", "outbox.poll-interval": "50ms"}
    app = a_saga_app(new_engine(), settings, sagas=[], event_manager=webhook)
    app.saga(Trip, retry=Retry(attempts=1))
    with app:
        yield app


def fail_with(webhook, error_class):
    def fail(message):
        raise error_class(message.message_id, "webhook", "as instructed")

    webhook.before_send = fail


def reach_timeout(database, key):
    wait_for_next_millisecond()
    now = dt.datetime.now(dt.UTC)
    change(database, TABLES.timers, TABLES.timers.c.aggregate_id == key, due_at=now, fire_at=now)
    wait_for_next_millisecond()


def timer_of(database, key):
    query = f"SELECT fire_at, last_error FROM durable_timer WHERE aggregate_id = '{key}'"
    return rows(database, query)[0]


@on_every_database
def test_a_timeout_waits_until_an_event_from_an_outage_is_handled(app, webhook, database):
    for key in "kl":
        send(app, Begun, "later", key, source=key)
    idle(app)
    fail_with(webhook, BrokerUnavailableError)
    send(app, Moved, "fail")
    reach_timeout(database, "k")

    earlier = dt.datetime.now(dt.UTC) - HOUR
    is_other = TABLES.timers.c.aggregate_id == "l"
    change(database, TABLES.timers, is_other, due_at=earlier, fire_at=earlier)
    eventually(lambda: logs(database) == {"k": "later", "l": "later timeout+echo"})
    webhook.before_send = lambda _: None

    eventually(lambda: "waits for event" in (timer_of(database, "k")[1] or ""))
    assert logs(database)["k"] == "later"


@pytest.mark.parametrize("error_class", [EventRejectedError, EventPublishError])
def test_an_aggregate_whose_own_send_fails_delays_no_timeout(app, webhook, database, error_class):
    send(app, Begun, "later")
    idle(app)
    fail_with(webhook, error_class)
    send(app, Moved, "first", "other", source="b")
    send(app, Moved, "behind", "other", source="b")

    reach_timeout(database, "k")

    eventually(lambda: logs(database) == {"k": "later timeout+echo"})
    assert "SENT" not in dict(rows(database, "SELECT status, 1 FROM outbox_message WHERE id > 1"))
