"""The console in Chromium."""

import contextlib
import http.server
import threading

import pytest
from playwright.sync_api import expect

from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from tests.adapters.console.browser import demo, served
from tests.adapters.sqlalchemy.operations.jobs.receipts import Receipts, SendReceipt
from tests.support.chromium import chromium
from tests.support.durable.service import PATIENCE, Base

pytestmark = pytest.mark.service("chromium")

TIMEOUT_MS = 30_000


@pytest.fixture(scope="module")
def address():
    with demo() as address:
        yield address


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser, address):
    with contextlib.closing(browser.new_context(base_url=address.partition("?")[0])) as context:
        page = context.new_page()
        page.goto(address)
        assert "token" not in page.url
        yield page


@pytest.fixture
def receipts(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    receipts = Receipts(engine, settings={"durable.poll-interval": "50ms"})
    Base.metadata.create_all(engine)
    yield receipts
    receipts.app.store.close()
    engine.dispose()


def reload_until(page, element):
    for _ in range(TIMEOUT_MS // 200):
        if element.count():
            break
        page.wait_for_timeout(200)
        page.reload()


def open_dead_letter(page, subscriber, error):
    """Find a dead letter by its error, once the demo has produced one."""
    page.get_by_role("link", name=subscriber, exact=True).click()
    page.get_by_role("link", name="need a replay or skip").click()
    page.wait_for_url("**/dead-letters/subscriber?*")
    page.get_by_label("Error contains").fill(error)
    page.get_by_role("button", name="Filter").click()
    page.wait_for_url("**error=*")
    link = page.locator(".group a.name").first
    reload_until(page, link)
    link.click()
    page.wait_for_url("**/message?*")


@contextlib.contextmanager
def other_site(html):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(html.encode())

        def log_message(self, *_): ...

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def test_a_replayed_dead_letter_and_its_successors_are_handled(page):
    problems = []
    page.on("console", lambda message: problems.append(message.text))  # such as CSP violations
    open_dead_letter(page, "billing", "TimeoutError")
    timeline = page.locator(".timeline .badge")
    reload_until(page, timeline.nth(3))
    expect(timeline).to_have_text(["Done", "Failed", "Pending", "Pending"])
    expect(page.locator(".traceback")).to_contain_text("in invoice")

    page.go_back()
    page.get_by_role("checkbox").first.check()
    page.get_by_role("button", name="Replay selected").click()
    page.get_by_role("button", name="Replay 1 event").click()

    expect(page.get_by_role("status")).to_have_text("Replayed 1 event.")
    expect(timeline).to_have_text(["Done"] * 4, timeout=TIMEOUT_MS)
    assert problems == []


def test_a_failed_receipt_is_found_read_and_replayed_with_four_clicks(browser, receipts):
    receipts.closed_mailboxes.add(4711)
    receipts.enqueue(*(SendReceipt(order_id=order_id) for order_id in range(4700, 4720)))
    with receipts.app, served(receipts.app) as address, browser.new_context() as context:
        assert receipts.app.wait_until_idle(PATIENCE)
        page = context.new_page()
        page.goto(address)

        page.get_by_label("Id or fields").click()
        page.keyboard.type("order_id=4711\n")
        page.get_by_role("link", name="shop.send-receipt").click()
        page.wait_for_url("**/message?*")
        outcome = page.locator("main > header .badge")
        expect(outcome).to_have_text("Failed")
        expect(page.locator(".outcome .notice")).to_have_text("ValueError: mailbox unavailable")
        expect(page.get_by_label("Traceback")).to_contain_text("in mail")
        receipts.closed_mailboxes.clear()
        page.get_by_role("link", name="Replay").click()
        page.get_by_role("button", name="Replay 1 event").click()

        expect(page.get_by_role("status")).to_have_text("Replayed 1 event.", timeout=TIMEOUT_MS)
        expect(outcome).to_have_text("Done", timeout=TIMEOUT_MS)
    assert [job.order_id for job, _ in receipts.sent].count(4711) == 1


def test_markup_is_text_and_a_foreign_request_changes_nothing(page):
    open_dead_letter(page, "stock", "LookupError")
    message = page.url
    expect(page.locator(".payload")).to_contain_text("Ring <b>twice</b>")
    assert page.locator(".payload b").count() == 0
    page.get_by_role("link", name="Skip").click()
    page.wait_for_url("**/confirm?*")
    # Even with the right CSRF token, and from another port, to which the cookies are sent.
    form = page.locator("form").evaluate("it => it.outerHTML")
    form = form.replace('action="/', f'action="{message.partition("subscriber/")[0]}')

    def submit():
        page.get_by_label("Reason").fill("forged")
        page.get_by_role("button", name="Skip 1 event").click()
        return page.get_by_role("alert")

    with other_site(form) as port:
        page.goto(f"http://127.0.0.1:{port}/")
        expect(submit()).to_contain_text("came from another site")
    page.goto(message)
    page.get_by_role("link", name="Skip").click()
    page.wait_for_url("**/confirm?*")
    cookies = page.context.cookies()
    page.context.clear_cookies()
    expect(submit()).to_contain_text("token is missing")

    page.context.add_cookies(cookies)
    page.goto(message)
    expect(page.locator("main > header .badge")).to_have_text("Failed")
