"""A worker without the ``write`` role polls more often after an event.

The configured intervals are an hour, so only the additional polls can find an event in time.
"""

import datetime as dt
import math
import threading
import time

import pytest

from pragmatic_ddd.application.background import polling
from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.application.outbox.relay.loop import RelayPace
from pragmatic_ddd.application.outbox.relay.maintenance import OutboxMaintenance
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Echo,
    Step,
    an_app,
    on_every_database,
    on_postgresql,
    publish,
    states,
)
from tests.support.waiting import eventually

HOURLY = {"outbox.poll-interval": "1h", "durable.poll-interval": "1h"}
WORKER = ["relay", "consume"]


@pytest.fixture(autouse=True)
def never_idle(monkeypatch):
    """Keep a slow machine from ending the additional polls between two steps of a test."""
    monkeypatch.setattr(polling, "_IDLE_AFTER_SECONDS", math.inf)


@pytest.fixture
def new_process(new_engine):
    """Return a function that creates the application, as each process of a service does."""
    apps = []

    def create(handled, settings=HOURLY):
        app = an_app(new_engine(), settings, roles=[])
        apps.append(app)

        @app.subscriber("pdf")
        def render(event: Step) -> None:
            handled.append(event.label)

        @app.subscriber("mail")
        def send(event: Step) -> None:
            pass

        return app

    yield create
    for app in apps:
        app.shutdown()


@on_every_database
def test_after_an_event_the_relay_finds_the_next_before_its_poll_interval(new_process):
    handled = []
    worker = new_process(handled)
    web = new_process([])
    publish(web, "a1")
    worker.start(roles=WORKER)

    for previous, label in [("a1", "b1"), ("b1", "c1"), ("c1", "d1")]:
        eventually(lambda previous=previous: previous in handled)
        publish(web, label)

    eventually(lambda: handled == ["a1", "b1", "c1", "d1"])


def test_a_dedicated_worker_finds_what_another_process_has_stored(
    new_process, database, monkeypatch
):
    handled = []
    dedicated = new_process(handled)
    other = new_process([])
    other.start(roles=["write", *WORKER], except_subscribers="pdf")
    monkeypatch.setattr(OutboxRelay, "start", lambda _: None)  # so that ``other`` stores them all
    publish(other, "a1")
    eventually(lambda: states(database))
    dedicated.start(roles=WORKER, subscribers="pdf")

    for previous, label in [("a1", "b1"), ("b1", "c1"), ("c1", "d1")]:
        eventually(lambda previous=previous: previous in handled)
        publish(other, label)

    eventually(lambda: handled == ["a1", "b1", "c1", "d1"])


@on_postgresql
@pytest.mark.parametrize(
    ("roles", "settings", "polls_sooner"),
    [(WORKER, {}, True), (["write", *WORKER], {}, False), (WORKER, {"outbox.notify": True}, False)],
    ids=["worker", "write role", "notifications"],
)
def test_only_a_relay_that_nothing_wakes_polls_sooner(
    new_process, monkeypatch, roles, settings, polls_sooner
):
    delays = []

    def stop_instead_of_sleeping(relay, delay, *, may_be_woken):
        if delay:
            delays.append(delay)
            relay.stop()

    monkeypatch.setattr(OutboxRelay, "_sleep", stop_instead_of_sleeping)
    handled = []
    app = new_process(handled, HOURLY | settings)
    publish(app, "a1")

    app.start(roles=roles)

    eventually(lambda: delays and handled)
    assert (delays[0] < dt.timedelta(seconds=10)) is polls_sooner


@pytest.fixture
def relay_delays(monkeypatch):
    """The durations for which a relay has decided to sleep. Maintenance does not shorten them."""
    monkeypatch.setattr(OutboxMaintenance, "due_in", lambda _: HOUR)
    delays = []
    delay_until = RelayPace.delay_until

    def record(pace, next_due):
        delays.append(delay_until(pace, next_due))
        return delays[-1]

    monkeypatch.setattr(RelayPace, "delay_until", record)
    return delays


@on_postgresql
@pytest.mark.parametrize("other", [None, "idle", "in another worker"])
def test_a_backlog_of_every_subscriber_suspends_the_additional_polls(
    new_engine, database, relay_delays, other
):
    web = an_app(new_engine(), HOURLY, roles=[])
    worker = an_app(new_engine(), HOURLY, roles=[])
    handled = []
    may_finish = threading.Semaphore(0)

    @worker.subscriber("pdf", concurrency=1)
    def render(event: Step) -> None:
        handled.append(event.label)
        time.sleep(0.25)  # too slow to claim the whole backlog ahead
        may_finish.acquire(timeout=PATIENCE.total_seconds())

    if other is not None:
        worker.subscriber("mail", event_type=Echo)(lambda event: None)
    publish(web, "a1 b1 c1 d1 e1")
    excluded = ["mail"] if other == "in another worker" else []
    worker.start(roles=WORKER, except_subscribers=excluded)
    try:
        may_finish.release()  # the claim after the first event finds the backlog
        eventually(lambda: len(handled) == 2)
        if other is None:
            eventually(lambda: relay_delays[-1:] == [HOUR])
        else:
            publish(web, "x1", Echo)
            eventually(lambda: len(states(database)) == 6)
        publish(web, "f1")
        may_finish.release(5)

        eventually(lambda: "f1" in handled)
    finally:
        may_finish.release(5)
        worker.shutdown()
