"""Calls that end together are marked as DONE in one commit, and do not depend on each other."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.completions import SharedCompletions
from pragmatic_ddd.application.durable.subscribers import ThreadWorkers
from pragmatic_ddd.errors import ClaimLostError, OutboxStoreError
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import (
    PATIENCE,
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    on_servers,
    publish,
    rows,
)
from tests.support.durable.store_steps import claim, events
from tests.support.shortcuts import switch_off_shortcuts
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually

DELIVERIES = TABLES.deliveries
SECONDS = PATIENCE.total_seconds()


@pytest.fixture(params=["shortcuts", "general_path"])
def store(request, monkeypatch, new_store, engine):
    if request.param == "general_path":
        switch_off_shortcuts(monkeypatch)
    return new_store(engine)


def claimed(store, labels):
    store.store(events(labels))
    deliveries = {queue.deliveries[0].message.message_id: queue for queue in claim(store)}
    return [deliveries[label].deliveries[0] for label in labels.split()]


def done(engine):
    query = "SELECT message_id FROM durable_delivery WHERE status = 'DONE' ORDER BY message_id"
    return " ".join(label for (label,) in rows(engine, query))


def lock(connection, delivery):
    connection.execute(sa.select(DELIVERIES.c.id).filter_by(id=delivery.id).with_for_update())


@on_every_database
@pytest.mark.parametrize(
    "loss",
    [
        {"takeovers": 1},
        {"status": "SKIPPED"},
        {"status": "FAILED"},
        {"message_id": "reused-id"},
        {"queue_key": "reused-id"},
    ],
    ids=str,
)
def test_a_lost_delivery_is_not_marked_and_the_others_are(store, database, loss):
    first, lost, last = claimed(store, "a1 b1 c1")
    change(database, DELIVERIES, DELIVERIES.c.id == lost.id, **loss)

    assert set(store.complete_each([first, lost, last])) == {first, last}
    assert done(database) == "a1 c1"


@on_every_database
def test_the_mark_of_a_new_owner_does_not_count_for_the_old_one(store, database):
    held, lost = claimed(store, "a1 b1")
    change(database, DELIVERIES, DELIVERIES.c.id == lost.id, takeovers=1, status="DONE")

    assert list(store.complete_each([held, lost])) == [held]


@on_every_database
def test_each_delivery_has_its_own_fence(store, database):
    first, taken_over = claimed(store, "a1 b1")
    change(database, DELIVERIES, DELIVERIES.c.id == taken_over.id, takeovers=2)
    recovered = attrs.evolve(taken_over, takeovers=2)

    assert set(store.complete_each([taken_over, first, recovered])) == {first, recovered}
    assert done(database) == "a1 b1"


@on_servers
def test_a_shared_commit_is_one_statement(warm_store, engine, database):
    deliveries = claimed(warm_store, "a1 b1 c1")

    with statements_of(engine) as statements:
        assert set(warm_store.complete_each(deliveries)) == set(deliveries)

    assert len([statement for statement in statements if "durable_delivery" in statement]) == 1
    assert "START TRANSACTION" not in statements
    assert done(database) == "a1 b1 c1 w1 w2"


@on_servers
def test_only_the_worker_of_a_locked_row_waits_and_only_that_of_a_lost_row_fails(store, database):
    alone, locked, lost, *healthy = claimed(store, "a1 b1 c1 d1 e1")
    change(database, DELIVERIES, DELIVERIES.c.id == lost.id, takeovers=1)
    completions = SharedCompletions(store)

    with ThreadPoolExecutor(5) as pool, database.connect() as blocker:

        def complete(delivery):
            return pool.submit(completions.complete, [delivery], ThreadWorkers())

        lock(blocker, alone)
        lock(blocker, locked)
        waiting = [complete(alone)]
        eventually(lambda: completions._lone_commits)
        waiting.append(complete(locked))
        failing = complete(lost)
        for future in [complete(delivery) for delivery in healthy]:
            future.result(SECONDS)
        assert isinstance(failing.exception(SECONDS), ClaimLostError)
        assert done(database) == "d1 e1"
        assert not any(future.done() for future in waiting)
    completions.close()

    assert [future.result() for future in waiting] == [None, None]
    assert done(database) == "a1 b1 d1 e1"


@pytest.fixture
def held_commits(monkeypatch):
    """Hold every mark until ``allowed`` is set, and collect the size of each commit."""
    allowed = threading.Event()
    sizes = []

    def hold(original):
        def held(store, deliveries):
            assert allowed.wait(SECONDS)
            sizes.append(len(deliveries))
            return original(store, deliveries)

        return held

    for name in ("complete", "complete_each"):
        original = getattr(SqlAlchemyDeliveryStore, name)
        monkeypatch.setattr(SqlAlchemyDeliveryStore, name, hold(original))
    yield allowed, sizes
    allowed.set()


@contextlib.contextmanager
def app_with_backlog(engine, calls, *, is_async):
    """Run an application with two events for each of eight aggregates, and eight workers."""

    def handle(event: Step) -> None:
        calls.append(event.label)

    async def handle_in_task(event: Step) -> None:
        handle(event)

    app = an_app(engine, roles=[])
    app.subscriber("ship", concurrency=8)(handle_in_task if is_async else handle)
    labels = " ".join(f"{aggregate}{number}" for number in (1, 2) for aggregate in "abcdefgh")
    publish(app, labels)
    app.start(roles="relay,consume")
    try:
        yield app
    finally:
        app.shutdown()


@on_every_database
@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "tasks"])
def test_workers_share_commits_and_start_no_call_before_their_mark(engine, held_commits, is_async):
    allowed, sizes = held_commits
    calls = []

    with app_with_backlog(engine, calls, is_async=is_async) as app:
        eventually(lambda: len(calls) == 8)
        assert sorted(calls) == [f"{aggregate}1" for aggregate in "abcdefgh"]
        allowed.set()
        assert app.wait_until_idle(PATIENCE)

    assert len(calls) == len(set(calls)) == sum(sizes) == 16
    assert max(sizes) > 1


def test_after_a_failed_shared_commit_no_call_is_repeated(engine, held_commits, monkeypatch):
    allowed, _ = held_commits
    calls = []
    failed = []

    def fail(_store, deliveries):
        failed.extend(deliveries)
        raise OutboxStoreError("the connection was lost")

    monkeypatch.setattr(SqlAlchemyDeliveryStore, "complete_each", fail)
    with app_with_backlog(engine, calls, is_async=False) as app:
        eventually(lambda: failed)
        allowed.set()
        assert app.wait_until_idle(PATIENCE)

    assert len(calls) == len(done(engine).split()) == 16
