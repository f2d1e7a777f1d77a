"""Erasure leaves no secret in any column, and changes nothing else."""

import datetime as dt
import types

import attrs
import pytest

from pragmatic_ddd.errors import ClaimLostError, UnfinishedWorkError
from pragmatic_ddd.testing.messages import a_message, delivered, failed
from pragmatic_ddd_local import InMemoryOutboxStore
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.operations.history import aggregate_rows, erasure
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions
from tests.adapters.sqlalchemy.operations.history.archiving_shop import (
    SECRET_FAILURE,
    secret_events,
)
from tests.support.durable.service import (
    HOUR,
    TABLES,
    change,
    on_every_database,
    rows,
    states,
)
from tests.support.durable.store_steps import MAIL, SHIP, claim, finish, labels
from tests.support.durable.workflow import (
    Begun,
    Moved,
    a_saga_app,
    idle,
    logs,
    make_due,
    send,
)

UNORDERED = attrs.evolve(SHIP, is_ordered=False)
DISCARD = {"by": "ops", "reason": "asked", "discard_unfinished": True}


def before_each(monkeypatch, owner, method_name, *steps):
    """Run one step before each call of a method, until none is left."""
    method = getattr(owner, method_name)
    remaining = list(steps)

    def call(*arguments, **options):
        if remaining:
            remaining.pop(0)()
        return method(*arguments, **options)

    monkeypatch.setattr(owner, method_name, call)


def resend(shop):
    since = dt.datetime.now(dt.UTC) - HOUR
    return shop.app.operations.resend(since=since, allow_repeats=True)


@on_every_database
def test_finished_rows_lose_their_content_and_still_drop_duplicates(shop):
    shop.send("a1 b1")
    shop.send("x1", aggregate_type="invoice", aggregate_id="a")
    shop.archive()
    shop.send("a2 A2")
    sent_at = shop.outbox.find("a2").sent_at
    shop.handle("a1")
    change(shop.engine, TABLES.deliveries, last_error="secret-a")  # as release 0.3.0 leaves it
    shop.receive("a2")
    shop.fail("", SECRET_FAILURE)
    shop.ship.skip(["a2"], by="ops", reason="secret-a")
    shop.store.set_probe("ship", SECRET_FAILURE)
    shop.receive("b1")
    shop.store_of("other").set_probe("ship", attrs.evolve(SECRET_FAILURE, error="unrelated"))
    before = shop.dump()
    assert len(shop.columns_with()) == 10
    planned = shop.erase(dry_run=True)
    assert shop.dump() == before

    assert shop.erase() == planned

    assert list(planned.rows.values()) == [1, 1, 2, 0]
    assert not shop.columns_with()
    assert {row for row in before if "secret-a" not in str(row)} <= shop.dump()
    assert shop.outbox.find("a2").sent_at == sent_at
    assert shop.ship.find("a2").last_error == "erased by ops: asked"
    after = shop.dump()
    shop.receive("a1 a2")
    shop.app.history.erase("order", "a", by="another operator", reason="again")
    assert shop.dump() == after
    shop.archive()
    skipped = "SELECT message_id FROM outbox_archive WHERE status = 'SKIPPED' ORDER BY id"
    assert rows(shop.engine, skipped) == [("a1",), ("a2",)]


@on_every_database
def test_unfinished_work_is_listed_and_discarded_only_on_request(shop):
    shop.send("a1")
    change(shop.engine, shop.table, sent_at=UNCONFIRMED_AT)
    shop.dead_letter("a2")
    shop.write("a3")
    shop.receive("a1 a2")
    shop.fail("", SECRET_FAILURE)
    before = shop.dump()
    work = r"unconfirmed.*FAILED in.*PENDING in.*FAILED for subscriber ship.*PENDING for"
    with pytest.raises(UnfinishedWorkError, match=work):
        shop.erase()
    assert shop.dump() == before

    shop.erase(discard_unfinished=True)

    assert not shop.columns_with()
    assert not shop.columns_with("9999-01")
    assert rows(shop.engine, "SELECT pause_error FROM durable_subscription") == [(None,)]
    assert shop.archive() == 3
    shop.write("a4")
    shop.receive("a4")
    assert len(shop.claim_outbox()) == 1
    assert labels(claim(shop.store)) == "a4"


@on_every_database
def test_an_erased_event_is_never_sent(shop):
    shop.send("a1")
    shop.erase()

    assert resend(shop) == 0
    assert shop.outbox.replay(["a1"], out_of_order=True) == 0
    assert shop.app.operations.dead_letter_ids(include_skipped=True) == []

    change(shop.engine, shop.table, status="PENDING", sent_at=None)  # the replay of 0.3.0
    shop.backdate(shop.table, "due_at")
    assert not shop.claim_outbox()
    assert shop.outbox.find("a1").status == "FAILED"
    shop.erase(discard_unfinished=True)
    assert shop.outbox.find("a1").status == "SKIPPED"


def test_a_row_that_is_archived_meanwhile_is_erased(shop, monkeypatch):
    shop.send("a1")
    before_each(monkeypatch, erasure.Erasure, "_erase_outbox", shop.archive)

    shop.erase()

    assert not shop.columns_with()


def test_a_row_that_is_resent_meanwhile_is_not_discarded(shop, monkeypatch):
    shop.send("a1")
    before_each(monkeypatch, erasure.Erasure, "_erase_outbox", lambda: resend(shop))

    with pytest.raises(UnfinishedWorkError, match="incomplete: 1 event PENDING"):
        shop.erase()


def test_an_aggregate_that_keeps_changing_is_reported(shop, monkeypatch):
    monkeypatch.setattr(erasure, "_MAX_PASSES", 1)
    before_each(monkeypatch, erasure.Erasure, "_erase_outbox", lambda: shop.send("a1"))

    with pytest.raises(UnfinishedWorkError, match="keeps getting new events"):
        shop.erase()


@on_every_database
def test_it_waits_for_a_relay_and_erases_what_that_delivers(shop, monkeypatch):
    shop.write("a1")
    claimed = shop.claim_outbox()

    def deliver(_seconds):
        shop.receive("a1")
        assert shop.outbox.mark_sent(delivered(*claimed)) == 1

    monkeypatch.setattr(erasure, "time", types.SimpleNamespace(monotonic=lambda: 0, sleep=deliver))

    shop.erase(discard_unfinished=True)

    assert states(shop.engine) == [("SKIPPED", 0)]
    assert not shop.columns_with()


def test_a_frozen_relay_blocks_it_until_the_lease_expires(shop, monkeypatch):
    monkeypatch.setattr(erasure, "_CLAIM_TIMEOUT_SECONDS", 0)
    shop.write("a1")
    claimed = shop.claim_outbox()
    with pytest.raises(UnfinishedWorkError, match="a process is sending"):
        shop.erase(discard_unfinished=True)

    shop.backdate(shop.table, "due_at")
    shop.erase(discard_unfinished=True)

    assert shop.outbox.mark_failed(failed(*claimed, error="secret-a")) == 0


def test_a_running_handler_is_stopped_and_its_error_erased(shop, while_skip_waits):
    shop.receive("a1 a2")
    (queue,) = claim(shop.store)

    @while_skip_waits
    def stop_the_call():
        shop.store.renew([queue])
        assert queue.is_revoked
        queue.result = SECRET_FAILURE
        shop.store.release([queue])

    shop.erase(discard_unfinished=True)

    assert not shop.columns_with()
    with pytest.raises(ClaimLostError):
        shop.store.complete(queue.deliveries[:1])


def test_discarding_a_dead_letter_does_not_release_what_waits_for_it(shop, monkeypatch):
    monkeypatch.setattr(aggregate_rows, "_KEYS_PER_STATEMENT", 1)
    shop.store.register([attrs.evolve(MAIL, depends_on=("ship",))])
    shop.dead_letter("a1")
    shop.write("a2")
    shop.fail("a1 a2")

    def poll():
        shop.backdate(shop.table, "due_at")
        assert not shop.claim_outbox()
        assert not claim(shop.store)
        assert not claim(shop.store, "mail", depends_on=("ship",))

    before_each(monkeypatch, DeliveryChanges, "skip", *[poll] * 4)
    before_each(monkeypatch, StoreTransactions, "write", lambda: None, poll)  # between two rows

    shop.erase(discard_unfinished=True)

    assert {status for status, _ in states(shop.engine)} == {"SKIPPED"}


@pytest.mark.parametrize("registration", [SHIP, UNORDERED], ids=["ordered", "unordered"])
def test_a_consumer_erases_old_errors_without_outbox_rows(shop, registration):
    shop.store.register([registration])
    shop.handle("a1 a2")
    change(shop.engine, TABLES.deliveries, last_error="secret-a")
    shop.receive("b1")

    assert shop.erase().is_known

    assert not shop.columns_with()
    assert labels(claim(shop.store)) == "b1"


def test_a_payload_is_found_after_its_subscriber_has_become_ordered(shop):
    shop.store.register([UNORDERED])
    shop.receive("a1 a2")
    shop.ship.skip(["a1"], by="ops", reason="obsolete")
    shop.store.register([SHIP])

    shop.erase(discard_unfinished=True)

    assert not shop.columns_with()


def test_another_group_loses_only_the_events_of_this_outbox(shop):
    shop.send("a1")
    other = shop.store_of("other")
    other.store(secret_events("a1") + secret_events("x1", aggregate_id="a"))

    shop.erase(discard_unfinished=True)

    assert not shop.columns_with()
    assert labels(claim(other)) == "x1"


@on_every_database
def test_early_events_and_timeouts_are_erased(shop, new_engine):
    source = 'a"ü%\\'
    app = a_saga_app(new_engine())
    with app:
        send(app, Moved, "secret-a", source=source)
        send(app, Moved, "kept", source=source.replace("a", "A"))
        idle(app)
    make_due(shop.engine)  # which dead-letters a copy of each
    with app:
        idle(app)
        assert {"durable_timer.payload", "durable_delivery.payload"} <= shop.columns_with()

        app.history.erase("order", source, **DISCARD)

        assert not shop.columns_with()
        send(app, Begun, "later", source="b")
        idle(app)
    assert logs(shop.engine) == {"k": "later kept"}
    with pytest.raises(UnfinishedWorkError, match="1 event waiting as a timer"):
        app.history.erase("durable.trip", "k", by="ops", reason="asked")
    app.history.erase("durable.trip", "k", **DISCARD)
    assert not shop.columns_with("timeout+echo")
    assert shop.columns_with("kept") == {"outbox_message.payload"}
    app.store.close()


def test_an_early_event_of_another_service_is_left_alone(shop, new_engine):
    with a_saga_app(new_engine()) as app:
        send(app, Moved, "early")
        idle(app)
    change(shop.engine, TABLES.timers, outbox="other_outbox")

    assert shop.erase().rows["durable_timer"] == 0


@on_every_database
@pytest.mark.parametrize("batch", ["a1", "a1 a2"])
def test_success_removes_the_earlier_error(shop, batch):
    shop.fail(batch, SECRET_FAILURE)
    shop.ship.replay(["a1"])
    finish(shop.store, claim(shop.store))
    for store in (shop.outbox, InMemoryOutboxStore()):
        (stored,) = store.store([a_message("m1")])
        store.mark_failed(failed(*store.claim([stored.id], lease=HOUR / 12), error="secret-a"))
        store.replay(["m1"])
        store.mark_sent(delivered(*store.claim([stored.id], lease=HOUR / 12)))
        assert store.find("m1").last_error is None

    assert not shop.columns_with()
