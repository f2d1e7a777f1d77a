"""``latest_only=True``. Events are stored without the option, as an older release does."""

import contextlib
import datetime as dt
import json

import attrs
import pytest

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.deliveries import ClaimRequest, DeliveryResult, DeliveryStatus
from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.deliveries import superseding
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Step,
    change,
    on_every_database,
    publish,
    rows,
    states,
)
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    labels,
    request_for,
)

LATEST = ClaimRequest(
    subscriber="ship",
    dependencies=dict.fromkeys(["step", "former_step", "echo", "plain"], ()),
    limit=100,
    latest_only={"step", "former_step", "echo"},
)


@pytest.fixture
def store(transactions):
    names = ("step", "former_step")
    store = SqlAlchemyDeliveryStore(
        transactions, TABLES, "shop", HOUR, event_names=dict.fromkeys(names, names)
    )
    store.register([attrs.evolve(SHIP, event_type=name) for name in LATEST.dependencies])
    return store


def claim_latest(store, request=LATEST):
    return store.claim([request, request_for("idle")])[0].queues


def drain(store, request=LATEST):
    handled = []
    for _ in range(50):
        if not store.has_work([request]):
            return labels(handled)
        queues = claim_latest(store, request)
        finish(store, queues)
        handled += queues
    pytest.fail("the subscriber does not become idle")


def fail(store, queues, status=DeliveryStatus.FAILED):
    for queue in queues:
        queue.result = DeliveryResult(status=status, error="no stock", retry_in=HOUR)
    assert not store.release(queues)


def reasons(database):
    return dict(
        rows(
            database, "SELECT message_id, last_error FROM durable_delivery WHERE status = 'SKIPPED'"
        )
    )


@on_every_database
def test_only_the_same_type_and_aggregate_supersede(store):
    types = ["former_step", "plain", "echo", "plain", "step", "step", "echo"]
    for version, event_type in enumerate(types, 1):
        store.store(events(f"a{version}", event_type=event_type))
    store.store(events("b1"))

    assert drain(store) == "a2 b1 a4 a6 a7"


@on_every_database
@pytest.mark.parametrize("status", [DeliveryStatus.RETRYING, DeliveryStatus.FAILED])
def test_a_running_event_is_skipped_only_after_it_has_failed(store, database, status):
    store.store(events("a1"))
    running = claim_latest(store)
    store.store(events("a2"))
    assert not claim_latest(store)
    assert not reasons(database)

    fail(store, running, status)

    assert drain(store) == "a2"
    assert reasons(database) == {"a1": "latest_only: superseded by event a2; no stock"}


def test_dead_letters_without_a_successor_do_not_hide_one_that_has_it(store, monkeypatch):
    monkeypatch.setattr(superseding, "_STEP_QUEUES", 1)
    store.store(events("a2 b2 c2"))
    fail(store, claim_latest(store))
    store.store(events("a1") + events("b3", event_type="echo") + events("c3"))
    assert drain(store) == "c3"

    store.store(events("a3"))
    assert drain(store) == "a3"


def test_a_resumed_subscriber_handles_the_latest_event(store, database):
    change(database, TABLES.subscriptions, is_paused=1)
    store.store(events("a1 a2 a3"))
    assert not claim_latest(store)

    change(database, TABLES.subscriptions, is_paused=0)
    assert drain(store) == "a3"


def test_an_event_is_not_claimed_on_insert_or_behind_another(store):
    assert not store.store_and_claim(events("a1 a2"), [LATEST]).queues
    assert drain(store) == "a2"

    store.store(events("a3", event_type="plain") + events("a4"))
    assert labels(claim_latest(store)) == "a3"


@pytest.mark.parametrize("evidence", ["version", "epoch", "payload", "header"])
def test_a_late_event_does_not_supersede_a_newer_one(store, evidence):
    for day in (1, 3, 2):
        time = f"2026-01-0{day}T00:00:00Z"
        fields = {
            "version": {"aggregate_version": day},
            "epoch": {"aggregate_version": 9 - day, "headers": {"aggregateepoch": str(day)}},
            "payload": {"payload": json.dumps({"occurred_at": time}).encode()},
            "header": {"headers": {"occurred-at": time}},
        }[evidence]
        store.store(events(f"a{day}", **{"aggregate_version": None} | fields))

    assert drain(store) == "a3 a2"


def test_a_backlog_is_skipped_in_steps_before_anything_runs(store, database, monkeypatch):
    monkeypatch.setattr(superseding, "_STEP_DELIVERIES", 5)
    store.store(events(" ".join(f"{name}{version}" for name in "ab" for version in range(1, 13))))

    (first_step,) = store.claim([LATEST])

    assert not first_step.queues
    assert first_step.next_in == dt.timedelta()
    assert len(reasons(database)) == 4
    assert sorted(drain(store).split()) == ["a12", "b12"]


@on_every_database
def test_a_skip_wakes_dependents(store, database):
    store.register([attrs.evolve(MAIL, depends_on=["ship"])])
    store.store(events("a1 a2"))
    assert not claim(store, "mail", depends_on=["ship"])

    assert labels(claim_latest(store)) == "a2"
    assert labels(claim(store, "mail", depends_on=["ship"])) == "a1"


@on_every_database
def test_a_dependency_that_always_lags_does_not_starve_the_subscriber(store, database):
    store.register([MAIL, attrs.evolve(SHIP, depends_on=["mail"])])
    request = attrs.evolve(request_for(depends_on=["mail"]), latest_only={"step"})
    past = dt.datetime.now(dt.UTC) - HOUR
    store.store(events("a1"))
    handled = []
    for version in range(2, 6):
        store.store(events(f"a{version}"))
        # SQLite's clock may not advance between storing and claiming.
        is_new = TABLES.deliveries.c.message_id == f"a{version}"
        change(database, TABLES.deliveries, is_new, created_at=past, status_at=past)
        finish(store, claim(store, "mail", limit=1))
        handled += drain(store, request).split()

    assert handled == ["a2", "a4"]


def test_a_stream_does_not_starve_a_delayed_subscriber(app, outbox_tester):
    handled = []
    app.subscriber("ship", event_type=Step, latest_only=True, delay=3 * HOUR)(handled.append)
    with contextlib.closing(outbox_tester(app)) as outbox:
        for version in range(1, 10):
            publish(app, f"a{version}")
            outbox.deliver()
            outbox.advance(HOUR)

    assert [event.label for event in handled] == ["a3", "a6"]


def subscribe_and_fail_on_a1(app):
    @app.subscriber("ship", latest_only=True, retry=Retry(attempts=1))
    def ship(event: Step):
        if event.label == "a1":
            raise KeyError("no stock")


def test_the_tester_drops_a_superseded_dead_letter(app, outbox_tester):
    subscribe_and_fail_on_a1(app)
    with contextlib.closing(outbox_tester(app)) as outbox:
        publish(app, "a1")
        outbox.deliver(raise_errors=False)
        assert len(outbox.dead_letters) == 1

        publish(app, "a2")
        outbox.deliver()
        assert not outbox.dead_letters


@on_every_database
def test_a_running_application_continues_after_a_dead_letter(app, database):
    subscribe_and_fail_on_a1(app)
    with app:
        for label in ("a1", "a2"):
            publish(app, label)
            assert app.wait_until_idle(PATIENCE)

    assert states(database) == [("SKIPPED", 1), ("DONE", 0)]


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ({"ordered": False}, "remove ordered=False"),
        ({"condition": lambda _: True}, "check the condition in the handler"),
        ({"latest_only": "yes"}, "must be True or False"),
    ],
)
def test_invalid_options_are_rejected(app, options, fix):
    with pytest.raises(SubscriptionError, match=fix):
        app.subscriber("ship", event_type=Step, **{"latest_only": True} | options)(lambda *_: None)
