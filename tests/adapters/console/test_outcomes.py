"""The console's tabs, figures and charts speak of outcomes."""

import datetime as dt
import re

import sqlalchemy as sa

from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.operations import JobOperations, SubscriberOperations, activity
from pragmatic_ddd_sqlalchemy.operations.jobs import by_outcome, search
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from tests.adapters.console.test_timer_and_saga_pages import remind
from tests.adapters.sqlalchemy.operations.jobs.receipts import Receipts, SendReceipt
from tests.adapters.sqlalchemy.operations.shop import GROUP, RETRY
from tests.support.console_visitor import dead_letter, text_of, visitor_of
from tests.support.durable.service import HOUR, TABLES, change, on_every_database
from tests.support.durable.store_steps import MAIL, SHIP, claim, events, finish

DELIVERY = TABLES.deliveries.c
MARCH = dt.datetime(2026, 3, 14, 15, 9, tzinfo=dt.UTC)


def tabs_of(page):
    tabs = re.search(r'aria-label="Outcome">(.*?)</nav>', page.text, re.DOTALL)[1]
    return re.findall(r">(\w+)</a>", tabs.replace("Skipped or cancelled", "Cancelled"))


def rows_of(page):
    """Return the id and the outcome that each row shows."""
    row = r'<td><span class="badge (\w+)">[\w ]+</span></td>.*?<small class="id">([\w-]+)<'
    found = re.findall(row, page.text, re.DOTALL)
    return [(job_id, outcome.capitalize()) for outcome, job_id in found]


def all_rows_of(visitor, page):
    rows = rows_of(page)
    while following := re.search(r'rel="next"[^>]*>([^<]*)', page.text):
        page = visitor.click(page, following[1])
        rows += rows_of(page)
    return sorted(rows)


def store_row(shop, message_id, **values):
    outbox = shop.app.store.table
    shop.app.store.store([a_message(message_id, of=message_id)])
    change(shop.engine, outbox, outbox.c.message_id == message_id, event_type="step", **values)


def store_every_stage(shop):
    """Store each outcome in each table that can hold it, and return the ids."""
    shop.store.register([SHIP, MAIL])
    shop.store_of("other").store(events("o1"))
    shop.fail("f1 f2")
    shop.fail("r1", RETRY)
    shop.store.store(events("d1 e1 g1 c1"))
    finish(shop.store, claim(shop.store))
    finish(shop.store, claim(shop.store, "mail"))
    shop.store.store(events("h1 h2"))
    claim(shop.store)
    shop.store.store(events("s1 w1"))
    later = dt.datetime.now(dt.UTC) + HOUR
    change(shop.engine, TABLES.deliveries, DELIVERY.message_id == "s1", due_at=later)
    of_mail = DELIVERY.message_id == "c1", DELIVERY.subscriber == "mail"
    change(shop.engine, TABLES.deliveries, *of_mail, status="SKIPPED")
    outbox_rows = {
        "d1": {"status": "SENT", "sent_at": MARCH},
        "e1": {"status": "FAILED", "last_error": "too large"},
        "w1": {},
        "unsent": {},
        "retried": {"last_error": "broker down"},
        "unconfirmed": {"status": "SENT", "sent_at": UNCONFIRMED_AT},
        "sent": {"status": "SENT", "sent_at": MARCH},
        "erased": {"status": "SKIPPED", "sent_at": MARCH, "receipt": "7"},
        "skipped": {"status": "SKIPPED", "sent_at": MARCH},
    }
    for message_id, values in outbox_rows.items():
        store_row(shop, message_id, **values)
    remind(shop.app, "broken")
    change(shop.engine, TABLES.timers, last_error="unknown class")
    remind(shop.app, "later", "cancelled")
    [cancelled] = [
        timer.id for timer in shop.app.timers.search().entries if timer.name == "cancelled"
    ]
    shop.app.timers.cancel([cancelled])
    with shop.engine.connect() as connection:
        tables = (TABLES.timers, TABLES.deliveries, shop.app.store.table)
        queries = [sa.select(table.c.message_id) for table in tables]
        return {cancelled, *(job_id for query in queries for job_id in connection.scalars(query))}


@on_every_database
def test_a_tab_lists_each_job_with_its_outcome_once_and_no_other(shop, monkeypatch):
    ids = store_every_stage(shop)
    all_groups = SubscriberOperations(shop.app.store)

    for subscribers, page_size in ((shop.app.subscribers, 2), (all_groups, 50)):
        monkeypatch.setattr(by_outcome, "PAGE_SIZE", page_size)
        views = JobOperations(subscribers).find_all(ids).values()
        expected = sorted((view.message_id, view.outcome.capitalize()) for view in views)
        visitor = visitor_of(shop.app, subscribers=subscribers)
        first = visitor.get("/messages")

        assert set(tabs_of(first)) == {"All", *(outcome for _, outcome in expected)}
        assert len(tabs_of(first)) == 9
        for tab in tabs_of(first)[1:]:
            rows = all_rows_of(visitor, visitor.get(f"/messages?outcome={tab.lower()}"))
            assert rows == [row for row in expected if row[1] == tab]


def test_a_tab_keeps_its_filter_and_says_where_it_has_stopped(shop, monkeypatch):
    store_every_stage(shop)
    monkeypatch.setattr(search, "MAX_ROWS", 2)
    monkeypatch.setattr(search, "_WINDOW_ROWS", 2)
    outbox = shop.app.store.table
    change(shop.engine, outbox, outbox.c.message_id == "sent", aggregate_type="parcel")
    visitor = visitor_of(shop.app)

    published = visitor.click(visitor.get("/messages?aggregate_type=parcel"), "Published")

    assert "stopped early" in published.text
    assert all_rows_of(visitor, published) == [("sent", "Published")]
    assert rows_of(visitor.get("/messages?outcome=failed&error=503")) == [("f1", "Failed")]
    assert visitor.get("/messages?outcome=SENT").status_code == 400
    assert visitor.get("/messages?outcome=done&after=7").status_code == 400


def test_the_tabs_are_the_outcomes_that_the_application_can_have(new_engine):
    receipts = Receipts(new_engine(), events=[])
    receipts.enqueue(SendReceipt(order_id=-1), SendReceipt(order_id=1))
    receipts.work()
    visitor = visitor_of(receipts.app)

    of_jobs = tabs_of(visitor.get("/messages"))
    of_outbox = tabs_of(visitor_of(receipts.app.operations).get("/messages"))
    by_field = visitor.get("/messages?q=order_id=1")

    assert " ".join(of_jobs) == "All Failed Retrying Running Waiting Scheduled Cancelled Done"
    assert " ".join(of_outbox) == "All Failed Retrying Waiting Published Cancelled"
    assert rows_of(visitor.click(by_field, "Done")) == rows_of(by_field) != []
    assert rows_of(visitor.get("/messages?q=order_id=1&outcome=failed")) == []
    receipts.app.store.close()


def test_the_overview_counts_the_work_of_subscribers(shop):
    shop.store.store(events("d1 e1"))
    finish(shop.store, claim(shop.store))
    shop.fail("a1 a2 b1")
    store_row(shop, "sent", status="SENT", sent_at=dt.datetime.now(dt.UTC))
    visitor = visitor_of(shop.app)

    overview = visitor.get("/")

    for text in ("2 dead letters need", "Dead letters 2 ", "Pending 1 ", "2 messages handled"):
        assert text in text_of(overview)
    assert "1 message sent" in text_of(visitor.click(overview, "Sent by the outbox"))


@on_every_database
def test_the_charts_add_up_the_subscribers_and_weigh_their_samples(shop, monkeypatch):
    monkeypatch.setattr(activity, "_SAMPLE_ROWS", 1)
    shop.store.register([SHIP, MAIL])
    shop.store.store(events(" ".join(f"a{number}" for number in range(1, 10))))
    now = shop.app.operations.database_time()

    def end(subscriber, versions, *, age, latency):
        rows = DELIVERY.subscriber == subscriber, DELIVERY.aggregate_version.in_(versions)
        times = {"status_at": now - age * HOUR, "created_at": now - (age + latency) * HOUR}
        change(shop.engine, TABLES.deliveries, *rows, status="DONE", **times)

    end("ship", [1], age=2.5, latency=7)
    end("ship", range(2, 10), age=1.5, latency=3)
    end("mail", [1, 2], age=1.5, latency=1)
    subscribers = [SubscriberSql(TABLES, GROUP, name) for name in ("ship", "mail")]

    intervals = activity.handled_activity(shop.app.store, subscribers, 3 * HOUR, intervals=3)

    figures = [(interval.sent, interval.median_latency) for interval in intervals]
    assert figures == [(1, 7 * HOUR), (10, 3 * HOUR), (0, None)]


def test_the_failed_page_shows_when_each_dead_letter_failed(shop):
    shop.store.register([SHIP, MAIL])
    shop.fail("a1")
    change(shop.engine, TABLES.deliveries, DELIVERY.subscriber == "ship", status_at=MARCH)
    dead_letter(shop.app.store, "m1", error="too large")
    change(shop.engine, shop.app.store.table, claimed_at=MARCH + HOUR)

    page = text_of(visitor_of(shop.app).get("/failed"))

    assert re.search(r"HTTP 503 \S+ \S+ last failed 2026-03-14 15:09:00", page)
    assert re.search(r"too large \S+ \S+ last failed 2026-03-14 16:09:00", page)
