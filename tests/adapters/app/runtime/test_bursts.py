"""Small commits that pile up in the eager queue go to the relay of the same process."""

import concurrent.futures
import contextlib
import datetime as dt
import threading
import time

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import relay_progress
from pragmatic_ddd.application.outbox.config import LARGE_COMMIT_SIZE
from pragmatic_ddd.application.outbox.eager.publisher import EagerOutboxPublisher, EagerWorker
from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import PublishPath
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, make_sqlite_safe, outbox_table
from tests.adapters.app.runtime.test_bulks import HeldBroker, bulk, commit, eager_of
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Step,
    an_app,
    on_every_database,
    rows,
)
from tests.support.waiting import eventually

# The relay never polls, so that a missing wake-up fails the test.
SETTINGS = {"outbox.poll-interval": "1h", "outbox.eager.workers": 1}
UNCLAIMED = "SELECT id FROM outbox_message WHERE claim_token IS NULL"


@pytest.fixture
def workers_may_send(monkeypatch):
    """Hold the eager workers, as a distant database or broker would."""
    may_send = threading.Event()
    deliver = EagerWorker._send

    def deliver_when_allowed(*arguments):
        may_send.wait(PATIENCE.total_seconds())
        return deliver(*arguments)

    monkeypatch.setattr(EagerWorker, "_send", deliver_when_allowed)
    monkeypatch.setattr(relay_progress, "_MAX_BUSY_SECONDS", PATIENCE.total_seconds())
    monkeypatch.setattr(relay_progress, "_POLL_AFTER_BURST", HOUR)
    return may_send


@pytest.fixture
def metrics():
    return CountingMetrics()


@pytest.fixture
def service(new_engine, metrics, workers_may_send):
    app = an_app(new_engine(), SETTINGS, metrics=metrics)
    app.subscriber("ship", event_type=Step)(lambda _: None)
    with running(app, workers_may_send):
        yield app


@contextlib.contextmanager
def running(app, workers_may_send):
    with app:
        try:
            if (relay := app.outbox.eager.senders.relay) is not None:
                # Its first rounds could take unclaimed rows before the eager publisher does.
                wait_until_asleep(relay)
            yield
        finally:
            workers_may_send.set()


def wait_until_asleep(relay):
    """After a round that has claimed rows, the relay goes on without a delay."""
    eventually(lambda: relay._heartbeat._asleep_until > time.monotonic())


def pile_up(app, waiting=LARGE_COMMIT_SIZE):
    """Occupy the worker with the aggregate "first", and queue more events behind it."""
    queue = eager_of(app)._queue
    commit(app, "first")
    eventually(lambda: queue._sending)
    commit(app, *bulk("early", waiting // 2))
    commit(app, *bulk("late", waiting - waiting // 2))
    eventually(lambda: queue.has_ready_messages(waiting))


def sent(database):
    query = "SELECT aggregate_id FROM outbox_message WHERE status = 'SENT' ORDER BY id"
    return [aggregate for (aggregate,) in rows(database, query)]


def unsent(database):
    return rows(database, "SELECT aggregate_id FROM outbox_message WHERE status <> 'SENT'")


@on_every_database
def test_the_relay_takes_commits_until_the_pile_is_gone(
    service, database, metrics, workers_may_send
):
    pile_up(service)

    commit(service, "during")
    eventually(lambda: sent(database) == ["during"])
    workers_may_send.set()
    assert eager_of(service).wait_until_idle(PATIENCE)
    commit(service, "after")

    eventually(lambda: metrics.count("published", path=PublishPath.EAGER) == LARGE_COMMIT_SIZE + 2)
    assert metrics.count("published", path=PublishPath.RELAY) == 1
    assert metrics.count("left_to_relay") == 1


def test_a_shorter_queue_keeps_the_eager_path(service, metrics, workers_may_send):
    pile_up(service, LARGE_COMMIT_SIZE - 1)

    commit(service, "next")
    workers_may_send.set()

    eventually(lambda: metrics.count("published", path=PublishPath.EAGER) == LARGE_COMMIT_SIZE + 1)
    assert metrics.count("left_to_relay") == 0


def test_events_behind_a_slow_send_of_their_own_aggregate_are_not_a_pile(service, metrics):
    pile_up(service, 2)

    for _ in range(3):
        commit(service, *["first"] * (LARGE_COMMIT_SIZE // 2))

    assert metrics.count("left_to_relay") == 0


def test_a_few_busy_aggregates_can_be_a_pile(service, database):
    pile_up(service, 2)
    commit(service, *["second"] * (LARGE_COMMIT_SIZE // 2))
    commit(service, *["third"] * (LARGE_COMMIT_SIZE // 2))
    eventually(lambda: eager_of(service)._queue.has_ready_messages(LARGE_COMMIT_SIZE))

    commit(service, "during")

    eventually(lambda: sent(database) == ["during"])


@on_every_database
def test_an_aggregate_keeps_its_order_across_both_paths(
    service, database, workers_may_send, monkeypatch
):
    pile_up(service)
    commit(service, "first", "during")
    eventually(lambda: sent(database) == ["during"])
    # The third event joins the lane of the first, although the relay has the second.
    monkeypatch.setattr(type(eager_of(service)._queue), "has_ready_messages", lambda *_: False)
    commit(service, "first")

    workers_may_send.set()

    eventually(lambda: not unsent(database))
    query = "SELECT message_id FROM {} WHERE aggregate_id = 'first' ORDER BY id"
    stored = rows(database, query.format("outbox_message"))
    assert len(stored) == 3
    assert rows(database, query.format("durable_delivery")) == stored


def test_the_shutdown_sends_a_commit_that_waits_for_one_that_the_relay_has_taken(
    new_engine, database, monkeypatch
):
    app = an_app(new_engine(), SETTINGS)
    app.subscriber("ship", event_type=Step)(lambda _: None)

    with app:
        commit(app, *bulk("order"))
        assert eager_of(app).wait_until_idle(PATIENCE)
        # Its claims fail, as they do until the relay has recorded the earlier event.
        monkeypatch.setattr(type(eager_of(app)), "reserve", lambda *_: None)
        monkeypatch.setattr(f"{EagerWorker.__module__}.Coordinator._claim_rows", lambda *_: [])
        commit(app, "order0")

    assert not unsent(database)


@on_every_database
def test_the_shutdown_sends_a_whole_burst_in_order(new_engine, database, metrics, workers_may_send):
    app = an_app(new_engine(), SETTINGS, metrics=metrics)
    app.subscriber("ship", event_type=Step)(lambda _: None)

    def write(name):
        for _ in range(8):
            commit(app, *bulk(name, 10))

    with running(app, workers_may_send):
        pile_up(app)
        commit(app, "early0")
        workers_may_send.set()
        with concurrent.futures.ThreadPoolExecutor() as writers:
            list(writers.map(write, ["early", "late", "other"]))

    assert metrics.count("left_to_relay") > 0
    assert not unsent(database)
    query = "SELECT message_id FROM {} ORDER BY aggregate_id, id"
    stored = rows(database, query.format("outbox_message"))
    assert rows(database, query.format("durable_delivery")) == stored


def test_a_commit_from_a_pile_still_passes_a_bulk(service, database, monkeypatch):
    pile_up(service)
    monkeypatch.setattr(eager_of(service), "wake_relay", lambda: None)
    commit(service, *bulk("import"))

    commit(service, "during")

    (claimed,) = service.store.claim_pending(batch_size=1, lease=PATIENCE)
    monkeypatch.undo()  # the shutdown must be able to wake the relay
    service.store.release([claimed])
    assert claimed.message.aggregate_id == "during"


def test_a_store_in_which_it_could_not_pass_a_bulk_keeps_the_eager_path(
    new_engine, metrics, workers_may_send
):
    engine = new_engine()
    make_sqlite_safe(engine)
    store = SqlAlchemyOutboxStore(engine, outbox_table(sa.MetaData()))
    app = an_app(engine, SETTINGS, store=store, metrics=metrics)
    app.subscriber("ship", event_type=Step)(lambda _: None)

    with contextlib.closing(store), running(app, workers_may_send):
        pile_up(app)
        commit(app, "during")

    assert metrics.count("published", path=PublishPath.EAGER) == LARGE_COMMIT_SIZE + 2


def test_the_relay_polls_for_a_commit_that_another_process_blocks(service, database, monkeypatch):
    monkeypatch.setattr(relay_progress, "_POLL_AFTER_BURST", dt.timedelta(milliseconds=50))
    pile_up(service)
    relay = service.outbox.eager.senders.relay
    with monkeypatch.context() as other_process:
        other_process.setattr(EagerOutboxPublisher, "announce", lambda *_: None)
        other_process.setattr(EagerOutboxPublisher, "reserve", lambda *_: None)
        commit(service, "shared")
    (held,) = service.store.claim_pending(batch_size=1, lease=HOUR)
    commit(service, "shared")
    committed_at = time.monotonic()
    eventually(lambda: relay._heartbeat.store_calls.latest_at > committed_at)
    wait_until_asleep(relay)

    with database.begin() as connection:
        connection.execute(sa.text(f"DELETE FROM outbox_message WHERE id = {held.id}"))

    eventually(lambda: sent(database) == ["shared"])


def fail_every_round(relay, monkeypatch, _may_continue):
    def fail(*_arguments, **_options):
        raise OutboxStoreError("the connection was lost")

    monkeypatch.setattr(OutboxRelay, "_round_without_claim", fail)
    relay.wake()


def hang(relay, monkeypatch, may_continue):
    is_hanging = threading.Event()

    def wait(*_arguments):
        is_hanging.set()
        may_continue.wait()

    monkeypatch.setattr(relay_progress, "_MAX_BUSY_SECONDS", 0.0)
    monkeypatch.setattr(OutboxRelay, "_maintain", wait)
    relay.wake()
    eventually(is_hanging.is_set)  # until then, its round could still take the next commit


def stop(relay, _monkeypatch, _may_continue):
    relay.stop()


@pytest.mark.parametrize("disturb", [fail_every_round, hang, stop])
def test_a_relay_that_cannot_send_gets_no_commits(
    service, metrics, workers_may_send, monkeypatch, disturb
):
    relay = service.outbox.eager.senders.relay
    pile_up(service)
    disturb(relay, monkeypatch, workers_may_send)
    eventually(lambda: not relay._collaborators.progress.is_keeping_up())

    commit(service, "during")
    workers_may_send.set()

    eventually(lambda: metrics.count("published", path=PublishPath.EAGER) == LARGE_COMMIT_SIZE + 2)


def test_a_relay_with_a_backlog_gets_commits_only_after_it_has_caught_up(new_engine, monkeypatch):
    monkeypatch.setattr(relay_progress, "_MAX_BUSY_SECONDS", 0.0)
    app = an_app(new_engine(), SETTINGS | {"outbox.batch-size": 5})
    app.subscriber("ship", event_type=Step)(lambda _: None)
    states_after_rounds = []
    sleep = OutboxRelay._sleep

    def note_state(relay, *arguments, **options):
        states_after_rounds.append(relay._collaborators.progress.is_keeping_up())
        sleep(relay, *arguments, **options)

    monkeypatch.setattr(OutboxRelay, "_sleep", note_state)
    commit(an_app(app.engine, roles=[]), *bulk("backlog", 12))

    with app:
        eventually(lambda: len(states_after_rounds) >= 3)

    assert states_after_rounds[:3] == [False, False, True]


@pytest.mark.parametrize("roles", ["write", "write,relay"])
def test_without_a_relay_that_is_as_fast_the_queue_keeps_growing(
    new_engine, metrics, workers_may_send, roles
):
    broker = HeldBroker()
    broker.may_send.set()
    settings = SETTINGS | {"outbox.eager.workers": 2}
    app = an_app(new_engine(), settings, event_manager=broker.create, roles=roles, metrics=metrics)

    with running(app, workers_may_send):
        for name in "abcde":
            commit(app, *bulk(name, 10))
            eventually(lambda: not rows(app.engine, UNCLAIMED))
        workers_may_send.set()

    assert metrics.count("published", path=PublishPath.EAGER) == 50
