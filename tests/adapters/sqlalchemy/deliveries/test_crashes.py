"""An event that crashes its process becomes a dead letter, and its neighbours do not."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import RateLimit, Retry
from pragmatic_ddd_sqlalchemy.durable import claim_tokens
from pragmatic_ddd_sqlalchemy.tables import MAX_TOKEN_LENGTH
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
    pass_time,
    publish,
    rows,
    states,
)
from tests.support.durable.store_steps import claim, events, finish
from tests.support.durable.workflow import idle
from tests.support.waiting import eventually, holds

ONCE = Retry(attempts=1)


def store_after_crashes(app, database, **crashes_by_aggregate):
    """Store an event for a subscriber with a delay, as if it had been running in crashes."""
    with app:
        publish(app, " ".join(f"{name}1" for name in crashes_by_aggregate))
        idle(app)
    for name, crashes in crashes_by_aggregate.items():
        of_aggregate = TABLES.deliveries.c.aggregate_id == name
        change(database, TABLES.deliveries, of_aggregate, takeovers=crashes, is_started=crashes - 1)
    pass_time(database)


def take_over(store, database):
    pass_time(database)
    (queue,) = claim(store) or claim(store)
    return queue


def test_only_the_third_crash_in_isolation_makes_a_dead_letter(app, database):
    starts = {}

    @app.subscriber("ship", delay=HOUR, retry=ONCE)
    def ship(event: Step):
        query = f"SELECT is_started FROM durable_delivery WHERE aggregate_id = '{event.label[0]}'"
        starts[event.label] = rows(database, query)[0][0]

    store_after_crashes(app, database, a=1, b=4, c=5)
    with app:
        idle(app)
    assert states(database) == [("DONE", 0), ("DONE", 0), ("FAILED", 1)]
    assert starts == {"a1": 1, "b1": 4}


def test_the_last_call_of_a_suspect_has_the_process_to_itself(app, database):
    has_started = threading.Event()
    resume = threading.Event()
    echoes = []
    app.subscriber("echo", event_type=Echo)(echoes.append)

    @app.subscriber("ship", delay=HOUR)
    def ship(event: Step):
        has_started.set()
        resume.wait(30)

    store_after_crashes(app, database, a=4)
    with app:
        assert has_started.wait(30)
        publish(app, "b1", Echo)
        eventually(lambda: len(states(database)) == 2)
        has_run_beside = holds(lambda: echoes, dt.timedelta(seconds=0.5))
        resume.set()
        eventually(lambda: echoes)
    assert not has_run_beside


@pytest.mark.slow
def test_a_suspect_that_hangs_does_not_keep_the_process(app, database, wake, monkeypatch):
    monkeypatch.setattr("pragmatic_ddd.application.durable.isolation._EXCLUSIVE_SECONDS", 0.2)
    echoes = []
    app.subscriber("echo", event_type=Echo)(echoes.append)
    app.subscriber("ship", event_type=Step, delay=HOUR)(lambda _: wake.wait(30))
    store_after_crashes(app, database, a=4)
    with app:
        eventually(lambda: states(database, "is_started = 4"))
        publish(app, "b1", Echo)
        eventually(lambda: echoes)
        wake.set()


def test_waiting_for_a_rate_limit_after_a_takeover_is_not_a_failure(new_engine, database, caplog):
    metadata = sa.MetaData()
    app = an_app(new_engine(), metadata=metadata)
    app.subscriber("ship", event_type=Step, delay=HOUR, rate_limit=RateLimit(1, per=HOUR))(print)
    metadata.create_all(database)
    store_after_crashes(app, database, a=1, b=1)
    with app:
        eventually(lambda: "rate limit" in app.health().components["subscribers"].detail)
    assert sorted(states(database, "is_started = 0 OR seq IS NULL")) == [
        ("DONE", 0),
        ("PENDING", 0),
    ]
    assert "failed" not in caplog.text


def test_a_suspect_that_raises_is_no_longer_one(app, database):
    app.subscriber("ship", event_type=Step, delay=HOUR, retry=Retry(first_delay=HOUR))(
        lambda _: 1 / 0
    )
    store_after_crashes(app, database, a=3)
    with app:
        idle(app)
    assert states(database, "is_started = 0") == [("RETRYING", 1)]


@on_every_database
def test_each_crash_after_a_recorded_start_is_counted(new_store, engine, database):
    store = new_store(engine)
    store.store(events("a1"))
    (queue,) = claim(store)
    counts = []
    for _ in range(3):
        store.mark_started(queue.deliveries[0])
        queue = take_over(store, database)
        counts.append(queue.deliveries[0].crashes)
    assert counts == [1, 2, 3]


@on_every_database
def test_deploys_make_no_suspect(new_store, engine, database):
    store = new_store(engine)
    store.store(events("a1"))
    (queue,) = claim(store)
    for _ in range(3):
        store.abandon([queue])
        store.mark_started(queue.deliveries[0])  # a worker may start during the shutdown
        queue = take_over(store, database)
    assert (queue.deliveries[0].takeovers, queue.deliveries[0].is_suspect) == (3, False)


@on_every_database
def test_a_claim_outlasts_the_record_of_its_shutdown(new_store, engine, database):
    store = new_store(engine)
    store.store(events("a1"))
    claim(store)
    queue = take_over(store, database)
    store.mark_started(queue.deliveries[0])
    store.abandon([queue])
    store.renew([queue])
    assert queue.may_continue
    finish(store, [queue])
    assert rows(database, "SELECT * FROM durable_queue") == []


def test_the_token_of_a_shutdown_fits_and_names_its_process(monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "a-very-long-name-" * 5 + "x7k2p")
    token = claim_tokens.stopping_token(claim_tokens.new_claim_token(dt.datetime.now(dt.UTC)))
    revoked = claim_tokens.revoked_token(token, 999)
    assert len(revoked) <= MAX_TOKEN_LENGTH
    assert claim_tokens.is_shutting_down(revoked)
    assert "x7k2p:" in claim_tokens.holder_of(revoked).process


@pytest.mark.parametrize(
    ("starts", "is_expired", "is_suspect"), [(1, False, False), (1, True, True), (2, False, True)]
)
def test_the_status_shows_a_suspect(app, database, starts, is_expired, is_suspect):
    app.subscriber("ship", event_type=Step, delay=HOUR)(print)
    store_after_crashes(app, database, a=starts + 1)
    now = dt.datetime.now(dt.UTC)
    lease_end = now - HOUR if is_expired else now + HOUR
    token = claim_tokens.new_claim_token(now)
    change(database, TABLES.queues, claimed=1, claim_token=token, due_at=lease_end)
    (status,) = app.subscribers.status()
    assert [held.is_suspect for held in status.held] == [is_suspect]
