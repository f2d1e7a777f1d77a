"""Skipping pending and running events."""

import asyncio
import os
import threading
import types

import pytest
from sqlalchemy import orm

from pragmatic_ddd.errors import ClaimLostError, OutboxStoreError
from pragmatic_ddd_sqlalchemy.deliveries import changes as delivery_changes
from pragmatic_ddd_sqlalchemy.deliveries import claim_revocation
from pragmatic_ddd_sqlalchemy.operations import MessageFilter
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    on_servers,
    pass_time,
    publish,
    rows,
    states,
)
from tests.support.durable.store_steps import claim, events, finish, labels
from tests.support.waiting import eventually

WHY = {"by": "ops", "reason": "hangs"}


@pytest.fixture
def while_skip_waits(monkeypatch):
    """Run one step each time that the operator waits. After the last, each wait takes an hour."""
    steps = []
    clock = types.SimpleNamespace(seconds=0, monotonic=lambda: clock.seconds)

    def sleep(_seconds):
        if steps:
            steps.pop(0)()
        else:
            clock.seconds += HOUR.total_seconds()

    clock.sleep = sleep
    monkeypatch.setattr(delivery_changes, "time", clock)
    monkeypatch.setattr(claim_revocation, "time", clock)
    yield steps.append
    assert not steps


@pytest.fixture
def queue(shop):
    shop.store.store(events("a1 a2 a3"))
    return claim(shop.store)[0]


def test_only_an_id_selects_a_pending_event(shop, cli):
    shop.store.store(events("a1 a2"))

    assert shop.ship.skip(MessageFilter(), **WHY) == 0
    cli("skip --subscriber ship a1 --by ops --reason hangs --database", shop.url)

    assert shop.ship.find("a1").last_error == "skipped by ops: hangs"
    assert labels(claim(shop.store)) == "a2"


@on_every_database
def test_a_running_event_is_not_claimed_between_its_release_and_its_skip(
    shop, queue, while_skip_waits
):
    @while_skip_waits
    def stop_the_call():
        shop.store.renew([queue])
        assert queue.is_revoked
        assert not shop.store.release([queue])
        assert not claim(shop.store)
        assert not claim(shop.store)  # a takeover needs two polls

    assert shop.ship.skip(["a1"], **WHY) == 1

    with pytest.raises(ClaimLostError):
        shop.store.complete(queue.deliveries[:1])
    assert labels(claim(shop.store)) == "a2 a3"


@on_every_database
def test_an_event_that_commits_first_stays_done_and_its_successor_continues(
    shop, queue, while_skip_waits
):
    while_skip_waits(lambda: shop.store.complete(queue.deliveries[:1]))

    assert shop.ship.skip(["a1"], **WHY) == 0

    queue.finished = 1
    shop.store.renew([queue])
    assert queue.may_continue
    assert not queue.is_revoked
    shop.store.release([queue])
    assert shop.ship.find("a1").status == "DONE"
    assert labels(claim(shop.store)) == "a2 a3"


@on_every_database
def test_skipping_a_later_event_leaves_the_running_one_alone(shop, queue, while_skip_waits):
    while_skip_waits(lambda: shop.store.renew([queue]))

    assert shop.ship.skip(["a2"], **WHY) == 1

    shop.store.renew([queue])
    assert not queue.is_revoked
    assert not claim(shop.store)
    queue.deliveries = queue.deliveries[:1]
    finish(shop.store, [queue])
    assert labels(claim(shop.store)) == "a3"


@pytest.mark.parametrize(("message_id", "is_revoked"), [("a1", True), ("a2", False)])
def test_a_holder_that_has_lost_its_lease_stops_only_a_skipped_event(
    shop, queue, message_id, is_revoked
):
    pass_time(shop.engine)

    assert shop.ship.skip([message_id], **WHY) == 1

    shop.store.renew([queue])
    assert queue.is_revoked == is_revoked


@on_servers
@pytest.mark.usefixtures("while_skip_waits")
def test_a_frozen_holder_of_a_batch_is_named(shop, queue):
    with shop.engine.connect() as handler:
        shop.store.complete_in(handler, queue.deliveries)
        with pytest.raises(OutboxStoreError, match=f":{os.getpid()} did not end the handler"):
            shop.ship.skip(["a2"], **WHY)

    shop.store.renew([queue])
    assert queue.is_revoked


@pytest.mark.usefixtures("queue", "while_skip_waits")
def test_an_older_release_keeps_its_claim(shop):
    change(shop.engine, TABLES.queues, claim_token="f" * 32)

    with pytest.raises(OutboxStoreError, match=r"unknown process .* stop that process"):
        shop.ship.skip(["a1"], **WHY)

    assert rows(shop.engine, "SELECT claim_token FROM durable_queue") == [("f" * 32,)]


@pytest.mark.slow
def test_the_holder_of_the_sqlite_write_lock_is_named(shop, queue):
    with shop.engine.connect() as handler:
        shop.store.complete_in(handler, queue.deliveries[:1])
        with pytest.raises(OutboxStoreError, match=f":{os.getpid()}. SQLite has only one writer"):
            shop.ship.skip(["a1"], **WHY)


@on_every_database
def test_a_thread_that_wakes_after_its_skip_commits_nothing(new_engine, database):
    app = an_app(new_engine(), {"durable.lease": "1s", "durable.poll-interval": "50ms"})
    hanging = []
    wake = threading.Event()

    @app.subscriber("ship")
    def ship(event: Step, session: orm.Session) -> None:
        if event.label == "a1":
            if database.dialect.name != "sqlite":
                session.add(Note(label="before the hang"))
                session.flush()
            hanging.append(event.event_id)
            wake.wait(PATIENCE.total_seconds())
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1 a2")
        eventually(lambda: hanging)
        assert app.subscribers.named("ship").skip(hanging, **WHY) == 1
        eventually(lambda: notes(database) == ["a2"])
        wake.set()
        eventually(lambda: "abandoned" not in str(app.health().as_dict()))

    assert notes(database) == ["a2"]
    assert states(database) == [("SKIPPED", 0), ("DONE", 0)]
    assert len(hanging) == 1


def test_a_skip_cancels_an_async_handler(new_engine):
    app = an_app(new_engine(), {"durable.lease": "1s"})
    hanging = []
    is_cancelled = threading.Event()

    @app.subscriber("ship")
    async def ship(event: Step) -> None:
        hanging.append(event.event_id)
        try:
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()

    with app:
        publish(app, "a1")
        eventually(lambda: hanging)
        assert app.subscribers.named("ship").skip(hanging, **WHY) == 1
        eventually(is_cancelled.is_set)
