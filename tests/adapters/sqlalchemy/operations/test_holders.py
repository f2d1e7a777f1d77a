"""What the status, the command line and the console show of a hang and its consequences."""

import datetime as dt
import json
import os
import socket

import attrs

from pragmatic_ddd.application.durable.config import MAX_BATCH_SIZE
from pragmatic_ddd_sqlalchemy.durable import claim_tokens
from pragmatic_ddd_sqlalchemy.operations.heartbeats import SERVED_WITHIN
from pragmatic_ddd_sqlalchemy.tables import MAX_TOKEN_LENGTH
from tests.adapters.sqlalchemy.operations.shop import DEAD
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import (
    HOUR,
    TABLES,
    change,
    on_every_database,
    pass_time,
)
from tests.support.durable.store_steps import claim, events
from tests.support.durable.workflow import Begun, a_saga_app, idle, send


def hang(shop, monkeypatch):
    """Hold a1 and a2 since an hour ago, with a2 running."""
    shop.store.store(events("a1 a2"))
    token = claim_tokens.new_claim_token(dt.datetime.now(dt.UTC) - HOUR)
    with monkeypatch.context() as patch:
        for module in ("deliveries.claims", "backends.postgresql.single_statements"):
            patch.setattr(f"pragmatic_ddd_sqlalchemy.{module}.new_claim_token", lambda _: token)
        (queue,) = claim(shop.store)
    shop.store.complete(queue.deliveries[:1])


def test_a_token_fits_its_column_and_keeps_the_end_of_a_pod_name(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "billing!é" + "-worker" * 30 + "-x7k2p")

    now = dt.datetime.now(dt.UTC)
    token = claim_tokens.new_claim_token(now)
    revoked = claim_tokens.revoked_token(token, MAX_BATCH_SIZE - 1)

    assert len(revoked.encode()) == MAX_TOKEN_LENGTH
    assert claim_tokens.holder_of(revoked).process.endswith(f"-x7k2p:{os.getpid()}")
    assert claim_tokens.original_token(revoked) == token != claim_tokens.new_claim_token(now)


@on_every_database
def test_the_status_names_the_longest_holder(shop, monkeypatch):
    shop.store.store(events("b1"))
    claim(shop.store)
    hang(shop, monkeypatch)

    (status,) = shop.app.subscribers.status(limit=1)

    (held,) = status.held
    assert (status.state, status.activity, status.held_aggregates) == ("active", "slow", 2)
    assert (held.message_id, held.is_expired) == ("a2", False)
    assert held.process.endswith(f":{os.getpid()}")
    assert attrs.evolve(shop.app.subscribers, slow_after=2 * HOUR).status()[0].activity == "active"


def test_the_command_shows_the_holder_unless_it_runs_an_older_release(shop, cli, monkeypatch):
    hang(shop, monkeypatch)
    result = cli("status --check --database", shop.url)
    assert result.code == 0
    assert f":{os.getpid()}" in result.out
    (subscriber,) = json.loads(cli("status --json --database", shop.url).out)["subscribers"]
    assert (subscriber["activity"], subscriber["held"][0]["message_id"]) == ("slow", "a2")

    change(shop.engine, TABLES.queues, claim_token="f" * 32)
    assert "unknown" in cli("status --database", shop.url).out
    assert "unknown" in text_of(visitor_of(shop.app).get("/subscribers"))


def test_work_without_a_live_worker_is_not_active(shop):
    shop.store.store(events("a1"))
    claim(shop.store)
    served_at = shop.app.operations.database_time() - SERVED_WITHIN
    change(shop.engine, TABLES.subscriptions, served_at=served_at)
    visitor = visitor_of(shop.app)
    assert "No worker" not in text_of(visitor.get("/"))

    pass_time(shop.engine)

    assert "No worker" in text_of(visitor.click(visitor.get("/"), "ship"))


def test_the_console_skips_a_held_event(shop, monkeypatch):
    hang(shop, monkeypatch)
    visitor = visitor_of(shop.app)
    page = visitor.get("/subscribers")
    assert "Slow" in text_of(page)
    pass_time(shop.engine)

    assert "Skipped 1 event" in text_of(visitor.submit(visitor.click(page, "Skip"), reason="hangs"))


def test_the_console_lists_durable_dead_letters_and_does_not_skip_a_replayed_one(shop):
    shop.fail("a1", attrs.evolve(DEAD, error=f"{'cause ' * 99}raise pool_size{' detail' * 99}"))
    visitor = visitor_of(shop.app)
    page = visitor.get("/dead-letters/subscribers")
    assert "raise pool_size" in text_of(page)
    confirmation = visitor.click(page, "Skip")

    shop.ship.replay(["a1"])

    assert "Skipped 0 events" in text_of(visitor.submit(confirmation, reason="outdated"))


def test_the_console_searches_sagas_by_key(new_engine):
    with a_saga_app(new_engine()) as app:
        send(app, Begun, "", "trip-1")
        send(app, Begun, "", "trip-2")
        idle(app)
        visitor = visitor_of(app)

        found = text_of(visitor.get("/sagas?key=trip-1"))
        assert ("trip-1" in found, "trip-2" in found) == (True, False)
        assert "No instance has this key" in text_of(visitor.get("/sagas?key=%00"))
