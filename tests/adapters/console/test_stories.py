"""An id finds its whole story, and cancelled or ignored work says what has happened to it."""

import datetime as dt
import re

import pytest

from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.durable.tables import cancellation_table
from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations, aggregate_index
from pragmatic_ddd_sqlalchemy.operations.history import id_search
from tests.adapters.console.test_job_pages import leading_outcome, schedule
from tests.adapters.console.test_outcomes import rows_of
from tests.adapters.console.test_timer_and_saga_pages import remind
from tests.adapters.sqlalchemy.operations.conftest import cli
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt
from tests.support.console_visitor import dead_letter, notice_of, text_of, visitor_of
from tests.support.durable.service import GROUP, HOUR, TABLES, Base, change, on_every_database, rows
from tests.support.durable.store_steps import claim, events, finish
from tests.support.durable.workflow import Begun, Moved, Trip, a_saga_app, idle, logs, send
from tests.support.waiting import eventually

__all__ = ["cli"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

TIMEOUT = "durable.timed-out"
SAGA = "/saga?type=durable.trip&key=o-1"
TRIP = f"subscriber=durable.trip&consumer_group={GROUP}"
CANCELLATIONS = cancellation_table(Base.metadata)


@pytest.fixture
def trips(new_engine):
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Trip, retry=Retry(attempts=1))
    yield app
    app.store.close()


def start_trip(app, key="o-1"):
    """Start a saga for the order ``key``, and return the id of its timeout."""
    with app:
        send(app, Begun, "later", key, source=key)
        idle(app)
    [timer] = app.sagas.find("durable.trip", key).timers
    return timer.id


def fail_timeout(app, timer_id):
    timers = TABLES.timers
    payload = app.timers.find(timer_id).payload.replace("timeout+echo", "fail")
    change(app.engine, timers, timers.c.message_id == timer_id, payload=payload)
    app.timers.fire([timer_id])
    with app:
        idle(app)


def database_option(app):
    return "--database", app.engine.url.render_as_string(hide_password=False)


@on_every_database
def test_a_search_by_id_has_the_saga_and_its_timeout_in_every_state(trips, cli):
    timer_id = start_trip(trips)
    start_trip(trips, "o-2")
    visitor = visitor_of(trips)

    def listed(query):
        return dict(rows_of(visitor.get(f"/messages?{query}")))

    page = visitor.get("/messages?q=o-1")
    assert sorted(listed("q=o-1").values()) == ["Done", "Scheduled"]
    assert listed("q=o-1&outcome=scheduled") == {timer_id: "Scheduled"}
    assert listed("outcome=scheduled")[timer_id] == "Scheduled"
    assert 'class="notice' not in page.text
    assert "/saga?type=durable.trip&amp;key=o-1" in page.text

    fail_timeout(trips, timer_id)

    assert listed("q=o-1")[timer_id] == listed(f"event_type={TIMEOUT}")[timer_id] == "Failed"
    assert "Saga timeout" in visitor.get("/history?aggregate_id=o-1").text
    shown = cli("history show o-1", *database_option(trips)).out
    assert re.search(rf"{TIMEOUT} +FIRED .*\n.* FAILED .*as instructed", shown)
    assert re.search("durable.trip +o-1 +RUNNING", shown)
    for command in ("history show o-1", "sagas show durable.trip o-1", "timers list"):
        table = cli(command, *database_option(trips)).out
        assert re.search(rf"{timer_id} +\S+ +failed +TIMEOUT .*as instructed", table), command
    assert "as instructed" in cli("timers show", timer_id, *database_option(trips)).out
    found = cli("list --aggregate o-1", *database_option(trips))
    assert re.search(f"{timer_id} +failed", found.out)
    assert "sagas show durable.trip o-1" in found.err


def test_the_catalogues_search_by_name_finds_a_handled_timeout(trips):
    timer_id = start_trip(trips)
    trips.timers.fire([timer_id])
    with trips:
        idle(trips)

    page = visitor_of(trips).get(f"/messages?event_type={TIMEOUT}")

    assert rows_of(page) == [(timer_id, "Done")]


@on_every_database
def test_the_history_needs_no_type(receipts, shop):
    by_key = receipts.enqueue(SendReceipt(aggregate_id="1", order_id=5))
    by_field = receipts.enqueue(SendReceipt(order_id=1))
    receipts.enqueue(SendReceipt(order_id=11), SendReceipt(order_id=2, details={"to": ["1"]}))
    shop.store.store(events("a1", aggregate_id="1"))
    remind(shop.app, "call")
    visitor = visitor_of(shop.app)

    timeline = shop.app.history.timeline(None, 1)
    page = visitor.click(visitor.get("/messages?q=1"), "Show history")

    assert {event.message_id for event in timeline.events} == {by_key, by_field, "a1"}
    assert ([timer.name for timer in timeline.timers], timeline.is_partial) == (["call"], False)
    assert "3 events" in text_of(page)
    assert "1 event," in text_of(of_type := visitor.click(page, "order"))
    assert "3 events" in text_of(visitor.click(of_type, "Show every type with this id"))


@on_every_database
def test_beyond_its_window_a_search_finds_what_an_index_leads_to(shop, monkeypatch):
    shop.store.store(events("a1"))
    finish(shop.store, claim(shop.store))
    shop.store.store(events("a2", aggregate_type="rare"))
    dead_letter(shop.app.store, "a3", of="a")
    remind(shop.app, *"wxyz")
    for label in ("b1", "c1", "d1"):
        shop.store.store(events(label))
        dead_letter(shop.app.store, label)
    monkeypatch.setattr(aggregate_index, "NEARBY_IDS", 1)

    timeline = shop.app.history.timeline(None, "a")

    assert sorted(event.message_id for event in timeline.events) == ["a1", "a2", "a3"]
    assert timeline.is_partial
    assert len(shop.app.history.timeline(None, 1).timers) == 4
    assert id_search.PARTIAL_SEARCH in text_of(visitor_of(shop.app).get("/messages?q=a"))


def test_the_many_events_of_an_id_do_not_hide_its_dead_letter(shop, monkeypatch):
    shop.fail("a1 a2 a3 a4")
    monkeypatch.setattr(id_search, "MAX_MATCHES", 1)

    timeline = shop.app.history.timeline(None, "a")

    assert timeline.is_partial
    assert "a1" in {event.message_id for event in timeline.events}


def test_an_id_may_contain_an_equals_sign(receipts):
    job_id = receipts.enqueue(SendReceipt(aggregate_id="dGVh==", order_id=1))

    page = visitor_of(receipts.app).get("/messages", params={"q": "dGVh=="})

    assert rows_of(page) == [(job_id, "Waiting")]


@on_every_database
def test_a_sagas_page_names_the_events_that_it_handles_and_those_in_its_queue(trips, cli):
    start_trip(trips)
    trips.subscribers.named("durable.trip").pause()
    with trips:
        own = send(trips, Moved, "paid", "o-1", source="payment-1")
        other = send(trips, Moved, "o-1", "o-2", source="payment-2")
        eventually(lambda: trips.subscribers.status()[0].pending == 2)
    without_app = visitor_of(trips.operations, subscribers=SubscriberOperations(trips.store))
    visitor = visitor_of(trips)

    page = visitor.click(visitor.get("/sagas?key=+o-1+"), "o-1")

    assert (own.event_id in page.text, other.event_id in page.text) == (True, False)
    assert "subscriber is paused" in text_of(page)
    assert f"durable.moved durable.noticed {TIMEOUT}" in text_of(page)
    assert own.event_id in without_app.get(page.url).text
    assert own.event_id in cli("sagas show durable.trip o-1", *database_option(trips)).out


@on_every_database
def test_a_cancelled_timer_is_found_with_its_reason_and_a_double_click_says_so(trips, cli):
    timer_id = start_trip(trips)
    visitor = visitor_of(trips)
    confirmation = visitor.get(f"/timer/confirm?action=cancel&id={timer_id}")

    first = visitor.submit(confirmation, reason="paid <by> phone")
    second = visitor.submit(confirmation, reason="again")

    assert "Cancelled the timer." in first.text
    assert 'success" role="status">The timer is cancelled.' in second.text
    assert (leading_outcome(second), "/confirm" in second.text) == ("Cancelled", False)
    for path in (
        second.url,
        f"/timer?id={timer_id}",
        "/messages?outcome=cancelled",
        "/messages?q=o-1",
        "/history?aggregate_id=o-1",
        "/history?aggregate_id=o-1&aggregate_type=durable.trip",
        SAGA,
    ):
        text = text_of(visitor.get(path))
        assert TIMEOUT in text, path
        assert "cancelled by operator: paid <by> phone" in text, path
    for command in (f"timers show {timer_id}", f"show {timer_id}", "history show o-1"):
        assert "paid <by> phone" in cli(command, *database_option(trips)).out


def test_the_command_stores_the_operator_and_the_reason_of_a_cancellation(trips, cli):
    timer_id = start_trip(trips)
    command = f"timers cancel {timer_id} --by ann --reason paid"

    assert cli(command, *database_option(trips)).code == 0

    assert "was already cancelled by ann: paid" in cli(command, *database_option(trips)).err


@on_every_database
def test_a_cancelled_delayed_job_is_found_and_a_double_click_says_so(receipts):
    job_id = schedule(receipts, SendReceipt(order_id=7))
    visitor = visitor_of(receipts.app)
    confirmation = visitor.get(f"/message/cancel?id={job_id}")

    first = visitor.submit(confirmation, reason="wrong order")
    second = visitor.submit(confirmation, reason="again")

    assert "Cancelled the job." in first.text
    assert 'success" role="status">The job is cancelled.' in second.text
    assert "cancelled by operator: wrong order" in second.text
    for query in ("outcome=cancelled", "q=order_id=7", "q=7"):
        assert rows_of(visitor.get(f"/messages?{query}")) == [(job_id, "Cancelled")]
    visitor.submit(visitor.click(second, "Run again"))
    receipts.work()
    assert [job.order_id for job, _ in receipts.sent] == [7]


def test_a_job_that_another_operator_cancels_in_the_meantime_is_reported_as_cancelled(receipts):
    job_id = schedule(receipts, SendReceipt(order_id=7))
    slower = receipts.jobs._cancellation()
    slower.select([job_id])

    receipts.jobs.cancel([job_id], by="ann", reason="first")

    assert slower.run(by="bob", reason="second").left == {job_id: "already_cancelled"}


@on_every_database
def test_a_cancelled_timer_is_erased_with_its_aggregate_and_purged_after_the_retention(receipts):
    for key in ("erased", "old", "new"):
        job_id = schedule(receipts, SendReceipt(aggregate_id=key, order_id=1))
        receipts.jobs.cancel([job_id], by="ann", reason="wrong")
    schedule(receipts, SendReceipt(aggregate_id="erased", order_id=2))
    engine = receipts.app.engine
    long_ago = dt.datetime.now(dt.UTC) - 8 * 24 * HOUR
    change(engine, CANCELLATIONS, CANCELLATIONS.c.aggregate_id == "old", cancelled_at=long_ago)

    report = receipts.app.history.erase(
        "shop.send-receipt", "erased", by="ann", reason="request", discard_unfinished=True
    )

    assert report.rows["durable_cancellation"] == 1
    with receipts.app:
        query = "SELECT aggregate_id FROM durable_cancellation"
        eventually(lambda: rows(engine, query) == [("new",)])


@on_every_database
@pytest.mark.parametrize("by_operator", [True, False])
def test_an_ignored_timeout_is_not_shown_as_handled(trips, by_operator):
    timer_id = start_trip(trips)
    fail_timeout(trips, timer_id)
    if by_operator:
        trips.timers.cancel([timer_id], by="ann", reason="paid")
    with trips:
        if not by_operator:
            send(trips, Moved, "cancel", "o-1")
            idle(trips)
        trips.subscribers.named("durable.trip").replay([timer_id])
        idle(trips)
    visitor = visitor_of(trips)

    page = visitor.get(f"/message?id={timer_id}")
    delivery = visitor.click(page, "durable.trip")

    assert "fail" not in logs(trips.engine)["o-1"]
    assert leading_outcome(page) == ("Cancelled" if by_operator else "Ignored")
    assert (leading_outcome(delivery), "Handled" in delivery.text) == ("Ignored", False)
    for shown in (page, delivery, visitor.get("/history?aggregate_id=o-1")):
        assert "ignored, because its timer had been cancelled or replaced" in text_of(shown)


def test_a_timeout_that_has_failed_says_so_wherever_its_timer_is_shown(trips):
    timer_id = start_trip(trips)
    fail_timeout(trips, timer_id)
    visitor = visitor_of(trips)
    confirmation = f"/timer/confirm?action=cancel&id={timer_id}"

    for path in ("/timers", "/history?aggregate_id=o-1", SAGA, confirmation):
        page = visitor.get(path)
        assert re.search(r"Due \(UTC\) Error .* Failed .*as instructed", text_of(page)), path
        assert "Passed to its saga" not in page.text, path
    from_list = visitor.click(visitor.get("/timers"), TIMEOUT)
    for page in (from_list, visitor.get(f"/timer?id={timer_id}")):
        assert (leading_outcome(page), ">Replay<" in page.text) == ("Failed", True)
    assert "Its dead letter remains" in visitor.get(confirmation).text


def test_skipping_a_timeout_warns_that_its_saga_may_wait_forever(trips):
    fail_timeout(trips, start_trip(trips))
    with trips:
        send(trips, Moved, "fail", "o-1")
        idle(trips)
    visitor = visitor_of(trips)

    listing = f"/dead-letters/subscriber?{TRIP}"
    warned = [
        "may wait forever"
        in visitor.click(visitor.get(f"{listing}&event_type={name}"), "Skip 1").text
        for name in (TIMEOUT, "durable.moved")
    ]

    assert warned == [True, False]


@pytest.mark.parametrize("page", ["/message?", f"/subscriber/message?{TRIP}&"])
def test_the_replay_of_a_timeout_that_its_saga_ignores_is_not_a_success(trips, page):
    timer_id = start_trip(trips)
    fail_timeout(trips, timer_id)
    trips.timers.cancel([timer_id], by="ann", reason="paid")
    visitor = visitor_of(trips)
    waiting = visitor.submit(visitor.click(visitor.get(f"{page}id={timer_id}"), "Replay"))
    with trips:
        idle(trips)

    result = visitor.get(waiting.url)

    assert notice_of(result) == ("", "Replayed 1 event. Its saga has ignored it.")
    assert 'class="badge done"' not in result.text


def test_an_event_that_a_completed_saga_has_ignored_is_not_done_on_any_page(trips):
    start_trip(trips)
    with trips:
        send(trips, Moved, "end", "o-1")
        idle(trips)
        late = send(trips, Moved, "paid", "o-1", source="late")
        idle(trips)
    visitor = visitor_of(trips)

    for path in (
        f"/subscriber?{TRIP}&status=done&aggregate_id=late",
        f"/subscriber/message?{TRIP}&id={late.event_id}",
        f"/chain?id={late.event_id}",
    ):
        badges = set(re.findall(r'class="badge (done|ignored)"', visitor.get(path).text))
        assert badges == {"ignored"}, path


def test_a_skipped_event_is_called_skipped_on_every_page(shop):
    shop.fail("a1")
    shop.ship.skip(["a1"], by="ann", reason="obsolete")
    visitor = visitor_of(shop.app)

    page = visitor.get("/message?id=a1")

    for shown in (page, visitor.click(page, "ship"), visitor.get("/messages?q=a")):
        assert leading_outcome(shown) == "Skipped"
