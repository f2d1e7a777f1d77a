"""The console shows what is stuck and since when, and what an action has achieved."""

import datetime as dt
import re

import attrs
import pytest

from pragmatic_ddd.ports.deliveries import Registration
from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.support.console_visitor import dead_letter, form_of, notice_of, text_of, visitor_of
from tests.support.durable.service import GROUP, TABLES, change, on_every_database, states
from tests.support.durable.store_steps import claim, events, finish

SCOPE = f"subscriber=ship&consumer_group={GROUP}"
SHIP = f"/subscriber?{SCOPE}"
LETTERS = f"/dead-letters/subscriber?{SCOPE}"


def succeed(shop):
    """Without a recent success, a subscriber with a failure is already shown as failing."""
    shop.store.store(events("z1"))
    finish(shop.store, claim(shop.store))


def fail_again(shop, result=DEAD):
    queues = claim(shop.store)
    for queue in queues:
        queue.result = result
    assert queues
    assert not shop.store.release(queues)


@on_every_database
def test_dead_letters_are_shown_with_their_owner_and_an_age_that_a_replay_keeps(shop):
    succeed(shop)
    shop.fail("a1 b1")
    dead_letter(shop.app.store, "m1")
    stored_at = dt.datetime.now(dt.UTC) - dt.timedelta(hours=3, minutes=1)
    change(shop.engine, TABLES.deliveries, created_at=stored_at)
    shop.backdate(shop.app.store.table, "created_at")
    assert shop.ship.replay(["a1", "b1"]) == 2
    fail_again(shop)
    visitor = visitor_of(shop.app)

    overview = text_of(visitor.get("/"))

    assert "The outbox has 1 , the oldest stored 1 h ago." in overview
    assert re.search(r"ship has 2 , the oldest stored 3[.\d]* h ago", overview)
    assert re.search(r"ship Has dead letters .* 2 oldest 3[.\d]* h", overview)
    assert "Active" not in overview
    assert f"HTTP 503 {stored_at:%Y-%m-%d %H:%M}" in text_of(visitor.get("/failed"))


def test_a_retry_is_shown_at_once_and_gets_a_warning_after_five_minutes(shop):
    succeed(shop)
    shop.fail("a1", RETRY)
    visitor = visitor_of(shop.app)
    new = text_of(visitor.get("/"))
    since = dt.datetime.now(dt.UTC) - dt.timedelta(minutes=13)
    change(shop.engine, TABLES.deliveries, failing_since=since)

    old = visitor.get("/")

    assert ("ship Retrying" in new, "has been failing" in new) == (True, False)
    assert re.search(r"has been failing for up to 13[.\d]* min: ship", text_of(old))
    assert re.search(r"ship Retrying .* 1 for 13[.\d]* min", text_of(old))
    assert '"notice failure"><a' not in old.text


@pytest.mark.parametrize("result", [DEAD, RETRY], ids=["dead letter", "retry"])
@pytest.mark.parametrize("start", ["/message?id=a1", f"/subscriber/message?{SCOPE}&id=a1"])
def test_a_replay_that_fails_again_says_so(shop, start, result):
    shop.fail("a1")
    visitor = visitor_of(shop.app)

    waiting = visitor.submit(visitor.click(visitor.get(start), "Replay"))
    fail_again(shop, result)
    failed = visitor.get(waiting.url)
    shop.ship.replay(["a1"])
    finish(shop.store, claim(shop.store))

    assert notice_of(waiting) == ("progress", "Replayed 1 event.")
    assert notice_of(failed) == ("failure", "Replayed 1 event. It has failed again.")
    assert re.search(r"attempt 1 at \S+: HTTP 503 attempt 1 at \S+ \(after a", text_of(failed))
    assert notice_of(visitor.get(waiting.url)) == ("success", "Replayed 1 event.")


def test_a_replay_in_the_outbox_that_is_retried_says_that_it_has_failed_again(shop):
    store = shop.app.store
    dead_letter(store, "m1")
    visitor = visitor_of(shop.app)

    waiting = visitor.submit(visitor.click(visitor.get("/message?id=m1"), "Replay"))
    later = dt.datetime.now(dt.UTC) + dt.timedelta(hours=1)
    change(shop.engine, store.table, due_at=later, last_error="refused")

    assert notice_of(waiting) == ("progress", "Replayed 1 dead letter.")
    assert notice_of(visitor.get(waiting.url))[1].endswith("It has failed again.")


def test_a_replay_is_followed_although_its_aggregate_has_another_dead_letter(shop):
    shop.fail("a1 a2")
    change(shop.engine, TABLES.deliveries, status="FAILED")  # as with ordered=False
    visitor = visitor_of(shop.app)

    page = visitor.get(f"/subscriber/message?{SCOPE}&id=a1")
    waiting = visitor.submit(visitor.click(page, "Replay"))

    assert "live.js" in waiting.text


@on_every_database
@pytest.mark.parametrize(
    ("path", "action", "first", "second"),
    [
        (LETTERS, "Skip", "Skipped 2 events.", "2 events had already been skipped."),
        (LETTERS, "Replay", "Replayed 2 events.", "2 events had already been replayed or retried."),
        ("/dead-letters/outbox", "Skip", "Skipped 2 dead", "2 dead letters had already been skip"),
    ],
)
def test_a_double_click_is_not_reported_as_a_failure(shop, path, action, first, second):
    shop.fail("a1 b1")
    shop.fail("a1 b1", store=shop.store_of("other"))
    for message_id in ("m1", "m2"):
        dead_letter(shop.app.store, message_id)
    visitor = visitor_of(shop.app)
    confirmation = visitor.click(visitor.get(path), f"{action} 2")

    results = [visitor.submit(confirmation, reason="obsolete") for _ in range(2)]

    for result, expected in zip(results, (first, second), strict=True):
        style, text = notice_of(result)
        assert text.startswith(expected)
        assert style == ("success" if action == "Skip" else "progress")


def test_a_skip_that_came_too_late_is_not_a_success(shop):
    shop.fail("a1")
    visitor = visitor_of(shop.app)
    confirmation = visitor.click(visitor.get(LETTERS), "Skip 1")
    shop.ship.replay(["a1"])

    style, text = notice_of(visitor.submit(confirmation, reason="obsolete"))

    assert (style, text.partition(",")[0]) == ("", "Skipped 0 events. Not changed: 1")
    assert states(shop.engine) == [("PENDING", 0)]


def test_a_bulk_action_returns_to_the_filtered_list(shop):
    shop.fail("a1 b1")
    shop.fail("c1", attrs.evolve(DEAD, error="no shelf"))
    shop.fail("d1", attrs.evolve(DEAD, error="no label"))
    visitor = visitor_of(shop.app)
    listing = visitor.get(f"{LETTERS}&error=HTTP")
    confirmation = visitor.click(listing, "Replay 2")

    selection = form_of(listing) | {"action": "replay"}
    unselected = visitor.get("/dead-letters/subscriber/confirm", params=selection)
    back = visitor.click(confirmation, "Back")
    result = visitor.submit(confirmation)

    for page in (unselected, back, result):
        assert page.url.params["error"] == "HTTP"
        assert "Skip all" not in page.text
    assert "Nothing was selected" in unselected.text
    assert notice_of(result)[1] == "Replayed 2 events. Any that fail again return to this list."


def test_a_subscriber_that_an_error_has_paused_can_be_kept_paused(shop):
    probe_at = dt.datetime.now(dt.UTC) + dt.timedelta(hours=1)
    change(shop.engine, TABLES.subscriptions, probe_at=probe_at, pause_error="refused")
    visitor = visitor_of(shop.app)
    page = visitor.get(SHIP)

    held = visitor.submit(page)  # its last form

    assert re.search(r"at \S+ \S+ UTC Pause updates Resume Keep paused", text_of(page))
    assert "Paused by an operator" in held.text
    assert "Keep paused" not in held.text


def test_a_heading_has_the_aggregate_and_no_nested_fields(shop):
    payload = b'{"event_id": "a1", "lines": [{"sku": "%s"}], "total": 3}' % (b"x" * 200)
    shop.store.store(events("a1", aggregate_id="order-7", payload=payload))
    visitor = visitor_of(shop.app)

    for path in ("/message?id=a1", f"/subscriber/message?{SCOPE}&id=a1"):
        assert '<span class="id">order-7 · total=3</span>' in visitor.get(path).text


@pytest.mark.parametrize("is_ordered", [True, False])
def test_the_link_of_an_aggregate_lists_all_its_events(shop, is_ordered):
    shop.store.register([Registration(subscriber="ship", event_type="step", is_ordered=is_ordered)])
    shop.store.store(events(" ".join(f"a{number}" for number in range(1, 52))))
    shop.store.store(events("b1"))
    visitor = visitor_of(shop.app)

    newest = visitor.click(visitor.get(f"{SHIP}&status=pending"), "a")
    pages = newest.text + visitor.click(newest, "Older").text

    listed = re.findall(r'class="name" href="[^"]*id=(\w+)"', pages)
    assert listed == [f"a{number}" for number in range(51, 0, -1)]
    assert ("search all its events" in newest.text) == is_ordered
