"""The console's menu, and its page for everything that has failed."""

import datetime as dt
import re
import select
import socket

import sqlalchemy as sa

from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations
from tests.adapters.console.test_timer_and_saga_pages import remind
from tests.adapters.sqlalchemy.operations.shop import RETRY
from tests.support.console_visitor import dead_letter, text_of, visitor_of
from tests.support.durable.service import HOUR, TABLES, Step, change
from tests.support.durable.workflow import Begun, a_saga_app, idle, send

ALWAYS = {"Overview", "Failed", "Jobs and events", "Waiting", "History", "Event chain"}


def optional_entries(page):
    entries = set(re.findall(r"</svg>([^<]+)</a>", page.text))
    assert entries >= ALWAYS
    return entries - ALWAYS


def test_the_menu_of_an_outbox_has_no_unused_pages(store):
    visitor = visitor_of(store)

    assert optional_entries(visitor.get("/")) == set()
    assert optional_entries(visitor.get("/sagas")) == {"Sagas"}
    assert "broker" not in text_of(visitor.get("/failed"))
    assert "No dead letters" in text_of(visitor.get("/failed"))


def test_stored_work_appears_in_the_menu_without_its_declaration(shop):
    outbox = shop.app.operations
    visitor = visitor_of(outbox, subscribers=SubscriberOperations(outbox.store))
    assert optional_entries(visitor.get("/")) == {"Subscribers"}

    remind(shop.app, "later")
    assert optional_entries(visitor.get("/")) == {"Subscribers", "Scheduled"}

    with a_saga_app(shop.engine) as app:
        send(app, Begun, "", "trip")
        idle(app)
    assert optional_entries(visitor.get("/")) == {"Subscribers", "Scheduled", "Sagas"}


def test_one_page_shows_the_failures_of_the_outbox_the_subscribers_and_the_timers(shop):
    shop.fail("a1")
    shop.fail("b1", RETRY)
    dead_letter(shop.app.store, "m1", error="too large")
    remind(shop.app, "later")
    past = dt.datetime.now(dt.UTC) - HOUR
    change(shop.engine, TABLES.timers, due_at=past, fire_at=past, last_error="unknown class")
    visitor = visitor_of(shop.app)

    failed = text_of(visitor.click(visitor.get("/"), "Failed"))
    waiting = text_of(visitor.click(visitor.get("/"), "Waiting"))

    for error in ("HTTP 503", "too large", "unknown class"):
        assert error in failed
    assert "timeout" not in failed
    assert "timeout" in waiting


def test_the_failed_page_links_to_the_brokers_dead_letters_without_connecting(store):
    with socket.create_server(("127.0.0.1", 0)) as broker:
        url = f"redis://127.0.0.1:{broker.getsockname()[1]}"
        app = Application.service(
            "shop",
            store.engine,
            metadata=sa.MetaData(),
            events=[Step],
            broker=url,
            topic="t",
            group="g",
        )

        app.subscriber("notes", event_type=Step, topic="other")(lambda _: None)

        page = visitor_of(app).get("/failed")

        assert select.select([broker], [], [], 0)[0] == []
    assert "No dead letters in the database" in text_of(page)
    assert 'href="/dead-letters/consumers"' in page.text
