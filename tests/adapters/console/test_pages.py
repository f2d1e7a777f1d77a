"""The pages and actions of the outbox."""

import asyncio
import html
import logging
import re
import threading

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_app import Application
from pragmatic_ddd_console import Console, dead_letters, workers
from pragmatic_ddd_console.rendering import Visit
from pragmatic_ddd_console.text import encoded_id
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.adapters.sqlalchemy.operations.test_outbox_operations import send
from tests.support import servers
from tests.support.console_visitor import (
    Visitor,
    dead_letter,
    notice_of,
    statuses,
    text_of,
    visitor_of,
)
from tests.support.tcp_gate import TcpGate

OUTBOX = "/dead-letters/outbox"


class Paid(DomainEvent, name="shop.order.paid"): ...


def test_the_overview_shows_the_backlog_the_charts_and_what_is_blocked(store):
    visitor = visitor_of(store)
    assert "Nothing was sent in this period" in text_of(visitor.get("/"))
    send(store, *(f"s{number}-1" for number in range(250)))
    dead_letter(store, "m1", of="order-1", error="no shelf")
    store.store([a_message(of="order-1"), a_message(of="order-1")])

    overview = visitor.get("/?window=1h")

    assert "Pending 2" in text_of(overview)
    assert "250 messages sent" in text_of(overview)
    assert "Sample of 200 messages" in text_of(overview)
    assert overview.text.count('class="bar"') == 1
    for page in (overview, visitor.get("/blocked")):
        row = "order-1 shop.order 2 shop.order.paid Dead letter · 1 attempt no shelf"
        assert row in text_of(page)
    assert "<script" in overview.text
    assert "<script" not in visitor.click(overview, "Pause updates").text


def test_search_filters_and_pages(store):
    store.store([a_message(f"m{number}", of="big") for number in range(51)])
    dead_letter(store, "dead", error="No Shelf")
    visitor = visitor_of(store)

    def found(page):
        return re.findall(r'<small class="id">(\w+)<', page.text)

    first = visitor.get("/messages?aggregate_id=big&error=&since=2020-01-01T00:00")

    assert found(first) == [f"m{number}" for number in range(50, 0, -1)]
    assert found(visitor.click(first, "Older")) == ["m0"]
    assert found(visitor.get("/messages?error=shelf")) == ["dead"]
    assert "No messages match" in visitor.get("/messages?until=2020-01-01").text
    assert "Timeline of big" in text_of(visitor.get("/messages?id=m7+"))


def test_a_bulk_action_changes_only_what_was_confirmed(store, caplog, monkeypatch):
    # As logging.config.dictConfig does by default.
    monkeypatch.setattr(logging.getLogger("pragmatic_ddd.console.audit"), "disabled", True)
    for number in (1, 2, 3):
        dead_letter(store, f"m{number}", error=f"no shelf for SKU-{number}00")
    dead_letter(store, "other", error="too large")
    visitor = visitor_of(store, auth=lambda _: "ann\nroot")

    listing = visitor.get(OUTBOX)
    confirmation = visitor.click(listing, "Replay 3")
    dead_letter(store, "later", error="no shelf for SKU-9")
    store.skip(["m3"], by="bob", reason="obsolete")
    assert statuses(store, "m1") == ["FAILED"]
    result = visitor.submit(confirmation)

    assert "3 no shelf for *" in text_of(listing)
    assert "Replay 3 dead letters?" in confirmation.text
    assert "Replayed 2 dead letters. Not changed: 1" in result.text
    assert statuses(store, "m1", "m2", "m3") == ["PENDING", "PENDING", "SKIPPED"]
    assert statuses(store, "other", "later") == ["FAILED", "FAILED"]
    assert [record.getMessage() for record in caplog.records if record.name.endswith(".audit")] == [
        r"replay (outbox) by 'ann\nroot' from '127.0.0.1': requested for ['m1', 'm2', 'm3']",
        r"replay (outbox) by 'ann\nroot' from '127.0.0.1': changed 2 of 3 dead letters",
    ]


def test_a_skip_needs_a_reason_and_stores_the_actor(store):
    dead_letter(store, "m1", error="no shelf")
    dead_letter(store, "m2", error="no label")
    dead_letter(store, "m3", error="too large")
    visitor = visitor_of(store)
    confirmation = visitor.click(visitor.get(f"{OUTBOX}?error=no+"), "Skip all 2")

    assert visitor.submit(confirmation, reason=" ").status_code == 400
    assert statuses(store, "m1") == ["FAILED"]
    assert "Skipped 2 dead letters." in visitor.submit(confirmation, reason="sold\0out").text
    assert statuses(store, "m1", "m2", "m3") == ["SKIPPED", "SKIPPED", "FAILED"]
    assert store.find("m1").last_error.startswith("skipped by operator: sold")
    assert "Nothing to skip" in visitor.get(str(confirmation.url)).text


def test_a_replayed_message_is_followed_until_it_is_sent(store):
    dead_letter(store, "m1")
    visitor = visitor_of(store)

    waiting = visitor.submit(visitor.click(visitor.get("/blocked"), "Replay"))
    store.mark_sent(delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE)))
    sent = visitor.get(waiting.url)

    assert notice_of(waiting) == ("progress", "Replayed 1 dead letter.")
    assert notice_of(sent) == ("success", "Replayed 1 dead letter.")
    assert ("<script" in waiting.text, "<script" in sent.text) == (True, False)


def test_pages_are_not_rendered_on_the_event_loop(store, monkeypatch):
    dead_letter(store, "m1")
    visitor, threads = visitor_of(store), set()
    monkeypatch.setattr(Visit, "result", property(lambda _: threads.add(threading.get_ident())))

    for path in ("/", "/blocked", "/messages", "/message?id=m1", OUTBOX):
        assert visitor.get(path).is_success

    assert threading.get_ident() not in threads


def test_an_action_does_not_wait_for_slow_pages():
    async def act():
        pool, finish = workers.Workers("database"), threading.Event()
        page = pool.page(lambda _: finish.wait())
        slow = asyncio.gather(*(page(None) for _ in range(10)))
        try:
            await asyncio.sleep(0.01)
            return await asyncio.wait_for(pool.change(lambda: "done"), 5)
        finally:
            finish.set()
            await slow

    assert asyncio.run(act()) == "done"


def test_a_long_list_is_cut_with_a_note(store, monkeypatch):
    monkeypatch.setattr(dead_letters, "_MAX_LETTERS", 2)
    for name in ("m1", "m2", "m3"):
        dead_letter(store, name)
    visitor = visitor_of(store)

    listing = visitor.get(OUTBOX)

    assert "Only the first 2 dead letters were read" in listing.text
    assert "Repeat the action for the rest" in visitor.click(listing, "Replay 2").text


@pytest.mark.parametrize("name", ["../a/b?c#d%2F+&", '"><i>\r\n\x1b[2J\u202eé'])
def test_any_id_works_under_a_prefix_and_stays_text(store, name):
    dead_letter(store, name, error=f"<i>{name}", headers={name: name})
    api = FastAPI()
    api.mount("/ops/my console", Console(OutboxOperations(store), auth=lambda _: name))
    visitor = Visitor(api)

    overview = visitor.get("/ops/my console")
    listing = visitor.get(f"/ops/my console{OUTBOX}")
    message = visitor.click(listing, "shop.order.paid")
    search = visitor.click(message, "All its messages")
    confirmation = visitor.click(message, "Replay")
    result = visitor.submit(confirmation)

    assert "Replayed 1 dead letter." in result.text
    assert statuses(store, name) == ["PENDING"]
    assert "shop.order.paid" in search.text
    for page in (overview, listing, message, search, confirmation, result):
        assert "<i>" not in page.text
        assert not re.search("[\r\x1b\u202e]", re.sub(r'<input type="text"[^>]*>', "", page.text))
        for link in re.findall(r'(?:href|src|action)="([^"#]*)"', page.text):
            assert link.startswith("/ops/my%20console/")


@pytest.mark.parametrize(
    ("payload", "shown"),
    [
        (
            '{"n":[1.10,1e400,12345678901234567890123],"e":{ },"s":"a,{\\":\u202e"}',
            (
                '{\n  "n": [\n    1.10,\n    1e400,\n    12345678901234567890123\n  ],\n'
                '  "e": { },\n'
                '  "s": "a,{\\":\\u202e"\n}'
            ),
        ),
        ("not <b>JSON</b>\n\x07", "not <b>JSON</b>\n\\x07"),
        ("[" * 30_000, "[" * 30_000),
        ('"' + "x" * 70_000 + '"', '"' + "x" * 63_999),
    ],
    ids=["numbers", "text", "deep", "large"],
)
def test_a_payload_is_shown_as_stored(store, payload, shown):
    store.store([a_message("m1", payload=payload.encode())])

    page = visitor_of(store).get("/message?id=m1").text

    block = re.search(r'<pre class="payload">(.*?)</pre>', page, re.DOTALL)[1]
    assert html.unescape(re.sub(r"<[^>]*>", "", block)) == shown
    assert ("Truncated: only the first 64,000 bytes" in page) == (len(payload) > 64_000)


def test_bad_input_gives_a_page_that_names_it(store):
    visitor = visitor_of(store)
    for url, status, problem in [
        ("/?window=3y", 400, "window must be one of 5min"),
        ("/?done=drop", 400, "done must be one of"),
        ("/messages?outcome=lost", 400, "outcome must be one of"),
        ("/messages?after=99999999999999999999", 400, "after must be a whole number"),
        ("/messages?since=yesterday", 400, "since must be a time"),
        ("/messages?since=0001-01-01T00:00%2B09:00", 400, "since must be a time"),
        ("/messages?since=2026-01-02&until=2026-01-01", 400, "must not be after"),
        ("/messages?error=%00", 400, "without NUL"),
        ("/messages?q=%00", 400, "without NUL"),
        ("/messages?q==1", 400, "expected NAME=VALUE"),
        ("/messages?q=a=1&after=7", 400, "after must be the next_after"),
        ("/messages?q=a=1&error=x", 400, "can be narrowed only"),
        ("/messages?q=a=%00", 200, "No matches"),
        ("/message?id=%00%FF", 404, "No job or event has the id"),
        ("/message", 404, "No job or event has the id"),
        ("/message/cancel?id=m1", 404, "does not exist"),
        ("/nowhere", 404, "does not exist"),
        (f"{OUTBOX}/confirm?action=discard&group=all", 400, "action must be replay or skip"),
        (f"{OUTBOX}/confirm?action=replay", 200, "Nothing was selected"),
        (f"{OUTBOX}/confirm?action=replay&id=%C3%A9", 400, "An id is malformed"),
        (f"{OUTBOX}/confirm?action=replay&id={encoded_id('gone')}", 200, "Nothing to replay"),
        ("/dead-letters/consumers", 200, "No consumer group"),
        ("/dead-letters/consumers/letter?id=1", 404, "a broker and a group"),
    ]:
        page = visitor.get(url)
        assert (page.status_code, problem in text_of(page)) == (status, True), url


def test_the_console_works_behind_a_proxy_that_removes_a_prefix(store):
    api = FastAPI()
    api.mount("/console", Console(OutboxOperations(store), auth=lambda _: "operator"))

    page = Visitor(api, root_path="/api").get("/console/blocked")

    assert "Nothing is blocked" in page.text
    assert 'href="/api/console/messages"' in page.text


def test_an_async_engine_works(store):
    dead_letter(store, "m1")
    engine = create_async_engine(store.engine.url.set(drivername="sqlite+aiosqlite"))
    app = Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid])
    visitor = visitor_of(app)

    visitor.submit(visitor.click(visitor.get("/"), "Replay"))

    assert statuses(store, "m1") == ["PENDING"]
    assert "No consumer group" in visitor.get("/dead-letters/consumers").text
    app.store.close()


@pytest.mark.service("postgresql")
def test_a_database_outage_gives_a_page_without_traceback_or_password(caplog):
    url = sa.make_url(servers.postgresql_url())
    with TcpGate((url.host, url.port)) as gate, gate.shut():
        engine = sa.create_engine(url.set(host="127.0.0.1", port=gate.port, password="hunter2"))
        page = visitor_of(SqlAlchemyOutboxStore(engine)).get("/")

    assert page.status_code == 503
    assert "connection" in page.text
    assert not re.search("hunter2|Traceback", page.text + caplog.text)


def test_a_failed_action_is_logged_and_can_be_repeated(store, caplog):
    dead_letter(store, "m1")
    visitor = visitor_of(store)
    confirmation = visitor.click(visitor.get("/blocked"), "Replay")

    @sa.event.listens_for(store.engine, "begin", once=True)
    def fail(_):
        raise OutboxStoreError("cannot reach postgresql://ops:hunter2@db/shop")

    page = visitor.submit(confirmation)

    assert (page.status_code, "you can repeat it" in page.text) == (503, True)
    assert "by 'operator' from '127.0.0.1': failed with OutboxStoreError" in caplog.text
    assert "hunter2" not in page.text + caplog.text
    assert "Replayed 1 dead letter." in visitor.submit(confirmation).text
