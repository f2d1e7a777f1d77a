"""Jobs run during an outage of the broker, and own events wait for its end."""

import contextlib
import secrets
import threading
from urllib.parse import urlsplit

import pytest

from pragmatic_ddd.application.outbox.relay.service import FAILURE, RelayService
from pragmatic_ddd.errors import BrokerUnavailableError, EventUnconfirmedError
from tests.adapters.app.runtime.own_work.service import (
    Mail,
    Webhook,
    delivery_count,
    enqueue_mail,
    service,
    statuses,
)
from tests.support import servers
from tests.support.durable.service import PATIENCE, Step, on_every_database, publish
from tests.support.shops.redis import a_client
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

_BACKLOG = " ".join(f"{letter}{number}" for number in range(15) for letter in "abcdefghij")
_SMALL_BATCHES = {"outbox.batch-size": 10}


def refuse(message):
    raise BrokerUnavailableError(message.message_id, "webhook", "connection refused")


def unavailable():
    webhook = Webhook()
    webhook.before_send = refuse
    return webhook


@on_every_database
def test_jobs_pass_a_backlog_of_events_which_then_arrive_in_order(new_engine):
    handled = []
    webhook = unavailable()
    with service(new_engine(), handled, _SMALL_BATCHES, event_manager=webhook) as app:
        publish(app, _BACKLOG)
        for label in ("mail1", "mail2"):
            enqueue_mail(app, label)
            eventually(lambda label=label: label in handled)
        assert handled == ["mail1", "mail2"]
        assert not app.health().is_ready

        webhook.before_send = lambda _: None
        assert app.wait_until_idle(PATIENCE)

    assert sorted(handled[2:], key=lambda label: label[0]) == sorted(
        _BACKLOG.split(), key=lambda label: label[0]
    )


@on_every_database
def test_cron_jobs_and_the_jobs_of_aggregates_pass_a_backlog_of_events(new_engine):
    handled = []
    webhook = unavailable()
    app = service(new_engine(), handled, _SMALL_BATCHES, event_manager=webhook)
    app.cron("digest", "* * * * * *", Mail(label="tick"))
    for number in range(30):  # singly, because a small commit would pass a large one
        publish(app, f"{chr(ord('A') + number)}1")
    with app.engine.begin() as connection:
        recorder = app.outbox.recorder(connection)
        recorder.record("order", "ann", Step(aggregate_id="ann", label="ann's event"))
        for _ in range(_SMALL_BATCHES["outbox.batch-size"]):
            recorder.record("order", "ann", Mail(aggregate_id="ann", label="behind her event"))
        recorder.record("order", "bob", Mail(aggregate_id="bob", label="first"))
        recorder.record("order", "bob", Mail(aggregate_id="bob", label="second"))

    with app:
        eventually(lambda: {"tick", "second"} <= set(handled), lambda: handled)

    assert [label for label in handled if label != "tick"] == ["first", "second"]


@on_every_database
def test_jobs_run_while_each_send_hangs_until_its_timeout(new_engine):
    handled = []
    webhook = Webhook()
    has_ended = threading.Event()

    def hang(message):
        has_ended.wait(0.2)
        raise EventUnconfirmedError(message.message_id, "webhook", "timed out")

    webhook.before_send = hang
    with service(new_engine(), handled, _SMALL_BATCHES, event_manager=webhook) as app:
        publish(app, _BACKLOG)
        enqueue_mail(app, "mail")
        eventually(lambda: handled)
        has_ended.set()

    assert handled == ["mail"]


def test_a_single_run_stores_the_jobs_and_reports_the_outage(new_engine, database, monkeypatch):
    monkeypatch.setattr(RelayService, "_install_signal_handlers", lambda _: None)
    app = service(new_engine(), [], _SMALL_BATCHES, event_manager=unavailable())
    labels = [f"mail{number}" for number in range(25)]
    publish(app, _BACKLOG)
    enqueue_mail(app, " ".join(labels))

    exit_code = RelayService(application=app._lifecycle.relay_application()).run_once()

    assert exit_code == FAILURE
    assert delivery_count(database) == 25
    assert statuses(database) == ["PENDING"] * 150 + ["SENT"] * 25


@pytest.fixture
def redis_behind_gate():
    url = servers.redis_url()
    address = urlsplit(url)
    topic = f"outage-{secrets.token_hex(6)}"
    with TcpGate((address.hostname, address.port)) as gate:
        yield gate, {"broker": url.replace(f":{address.port}", f":{gate.port}"), "topic": topic}
    with a_client() as client:
        for key in client.scan_iter(f"*{topic}*"):
            client.delete(key)


@pytest.mark.service("redis")
@pytest.mark.parametrize("outage", ["shut", pytest.param("silent", marks=pytest.mark.slow)])
def test_a_worker_that_starts_during_an_outage_runs_the_jobs_of_a_writer(
    new_engine, redis_behind_gate, outage
):
    gate, broker = redis_behind_gate
    handled = []
    settings = {"durable.poll-interval": "50ms"}
    web = service(new_engine(), handled, settings, roles="write", **broker)
    worker = service(new_engine(), handled, settings, roles="relay,consume", **broker)

    with contextlib.ExitStack() as running:
        with getattr(gate, outage)():
            running.enter_context(web)
            running.enter_context(worker)
            publish(web, "a1 a2")
            enqueue_mail(web, "mail")
            eventually(lambda: handled, seconds=45)
            assert handled == ["mail"]
        eventually(lambda: handled == ["mail", "a1", "a2"], seconds=45)
