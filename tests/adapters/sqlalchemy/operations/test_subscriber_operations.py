"""``app.subscribers`` on each database."""

import types

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ClaimLostError, OutboxStoreError, SubscriptionError
from pragmatic_ddd_sqlalchemy.deliveries import changes as delivery_changes
from pragmatic_ddd_sqlalchemy.operations import MessageFilter, subscriber_operations
from tests.adapters.sqlalchemy.operations.shop import RETRY
from tests.support.durable.service import (
    TABLES,
    on_every_database,
    on_servers,
    pass_time,
    rows,
    states,
)
from tests.support.durable.store_steps import MAIL, SHIP, claim, events, finish, labels

WHY = {"by": "ops", "reason": "a test"}


@pytest.fixture(autouse=True)
def _no_wait_for_intakes(monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)


def ids(entries):
    return " ".join(entry.message.message_id for entry in entries)


@on_every_database
def test_status_and_search_cover_only_their_own_group(shop):
    shop.store.store(events("a1"))
    finish(shop.store, claim(shop.store))
    shop.fail("b1 b2 b3", RETRY)
    shop.fail("a2 a3")
    shop.fail("a2 z1", store=shop.store_of("other"))

    (status,) = shop.app.subscribers.status()

    assert (status.pending, status.failed, status.handled_per_second) == (4, 1, 1 / 60)
    assert [(blocked.message_id, blocked.waiting) for blocked in status.blocked] == [
        ("a2", 1),
        ("b1", 2),
    ]
    page = shop.ship.search(limit=4)
    assert ids(shop.ship.search(after_id=page.next_after_id).entries) == "a2 a3"
    assert ids(shop.ship.search(statuses=["PENDING"], newest_first=True).entries) == "a3 b3 b2"
    assert ids(shop.ship.search(MessageFilter(error="http")).entries) == "a2"
    assert ids(shop.ship.message("a2").timeline) == "a1 a2 a3"
    assert [shop.ship.message(message_id) for message_id in ("z1", "a2 ", "\0")] == [None] * 3


@on_every_database
def test_a_replay_resumes_in_order_and_keeps_the_fence(shop):
    shop.store.store(events("a1"))
    (stale,) = claim(shop.store)
    pass_time(shop.engine)
    claim(shop.store)  # takes it over
    shop.fail("a2 b1 c1")
    shop.fail("d1", RETRY)
    batches = []

    assert shop.ship.replay(MessageFilter(), on_progress=batches.append) == 3

    assert batches == [2, 1]
    assert states(shop.engine) == [("PENDING", 0)] * 4 + [("RETRYING", 1)]
    assert sorted(labels([claimed]) for claimed in claim(shop.store)) == ["a1 a2", "b1", "c1"]
    with pytest.raises(ClaimLostError):
        shop.store.complete(stale.deliveries)


@on_every_database
def test_a_retry_is_changed_only_while_it_is_unclaimed(shop):
    shop.fail("a1 a2", RETRY)
    assert shop.ship.replay(["a1", "a2"]) == 1
    (queue,) = claim(shop.store)

    assert (shop.ship.skip(["a1"], only_failed=True, **WHY), shop.ship.replay(["a1"])) == (0, 0)
    assert not claim(shop.store)

    pass_time(shop.engine)
    assert shop.ship.skip(["a1", "a2"], only_failed=True, **WHY) == 1
    assert labels(claim(shop.store)) == "a2"
    with pytest.raises(ClaimLostError):
        shop.store.complete(queue.deliveries[1:])
    assert shop.ship.find("a1").last_error == "skipped by ops: a test; timeout"


@on_every_database
@pytest.mark.parametrize("action", ["skip", "remove"])
def test_dependents_are_woken(shop, action):
    shop.store.register([attrs.evolve(MAIL, depends_on=["ship"])])
    shop.fail("a1")
    pass_time(shop.engine)  # an old dependent is postponed for minutes
    assert not claim(shop.store, "mail", depends_on=["ship"])
    shop.stop_serving()

    assert (shop.ship.skip(["a1"], **WHY) if action == "skip" else shop.ship.remove()) == 1

    assert labels(claim(shop.store, "mail", depends_on=["ship"])) == "a1"
    assert rows(shop.engine, "SELECT subscriber FROM durable_queue") == [("mail",)]


@on_servers
def test_a_change_waits_for_the_lock_of_its_queue(shop, monkeypatch):
    shop.fail("a1")
    with shop.engine.connect() as intake:
        intake.execute(sa.select(TABLES.queues).with_for_update())
        monkeypatch.setattr(delivery_changes, "_LOCK_TIMEOUT_SECONDS", 0)
        with pytest.raises(OutboxStoreError, match="has locked 1 event"):
            shop.ship.replay(["a1"])

        clock = types.SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: intake.rollback())
        monkeypatch.setattr(delivery_changes, "time", clock)
        assert shop.ship.replay(["a1"]) == 1
    assert labels(claim(shop.store)) == "a1"


@on_every_database
def test_resume_ends_both_kinds_of_pause(shop):
    shop.store.store(events("a1"))
    shop.ship.pause()
    shop.ship.pause()
    assert not claim(shop.store)
    shop.store.set_probe("ship", RETRY)

    shop.ship.resume()

    assert labels(claim(shop.store)) == "a1"


@on_every_database
def test_a_removal_waits_for_processes_and_then_leaves_no_rows(shop):
    shop.fail("a1", store=shop.store_of("other"))
    shop.store.store(events("a1 a2 a3"))
    finish(shop.store, claim(shop.store))
    shop.store.store(events("b1 b2 c1"))
    claim(shop.store)
    with pytest.raises(SubscriptionError, match="would register it again"):
        shop.ship.remove()
    shop.stop_serving()
    with pytest.raises(SubscriptionError, match="has claimed"):
        shop.ship.remove()
    pass_time(shop.engine)

    def store_one_more(count):
        if count == 1:  # after the last batch
            shop.store_without_subscribers().store(events("d1"))

    assert shop.ship.remove(dry_run=True) == 3
    assert shop.ship.remove(on_progress=store_one_more) == 4

    for table in TABLES.of_subscribers:
        assert rows(shop.engine, f"SELECT consumer_group FROM {table}") == [("other",)]


@on_every_database
def test_removing_an_event_type_releases_successors_and_keeps_a_live_claim(shop):
    shop.store.register([attrs.evolve(SHIP, event_type="old")])
    shop.store.store(events("a1") + events("a2 b1", event_type="old") + events("a3 b2"))
    running = claim(shop.store)
    shop.stop_serving(TABLES.subscriptions.c.event_type == "old")

    assert shop.ship.remove(event_type="old") == 2

    assert labels(claim(shop.store)) == "b2"
    finish(shop.store, running)
    assert labels(claim(shop.store)) == "a3"
    assert shop.store_without_subscribers().event_types() == {"step"}
