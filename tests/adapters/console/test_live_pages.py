"""Live updates, the keyboard and narrow windows, in Chromium."""

import contextlib

import pytest
import sqlalchemy as sa
from playwright.sync_api import expect

from pragmatic_ddd.ports.deliveries import Registration
from tests.adapters.console.browser import served
from tests.adapters.console.test_stories import fail_timeout, start_trip, trips
from tests.adapters.console.test_stuck_work import LETTERS, SHIP, fail_again
from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.support.chromium import chromium
from tests.support.console_visitor import dead_letter
from tests.support.durable.service import states
from tests.support.durable.store_steps import claim

__all__ = ["trips"]

pytestmark = pytest.mark.service("chromium")

TIMEOUT_MS = 30_000
# The page waits 50 ms between updates, instead of seconds.
HURRY = """
const wait = window.setTimeout;
window.setTimeout = (call, ms) => wait(call, Math.min(ms, 50));
"""


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser, shop):
    errors = []
    with served(shop.app) as address, browser.new_context(base_url=address) as context:
        context.add_init_script(HURRY)
        page = context.new_page()
        page.on("pageerror", errors.append)
        yield page
    assert errors == []


def shows(element, text):
    expect(element).to_contain_text(text, timeout=TIMEOUT_MS)


def overflows(page):
    count = "all => all.filter(it => it.scrollWidth > it.clientWidth).length"
    return page.locator("html, .scroll, .card").evaluate_all(count)


@contextlib.contextmanager
def database_error(shop):
    def rename(old, new):
        with shop.engine.begin() as connection:
            connection.execute(sa.text(f"ALTER TABLE {old} RENAME TO {new}"))

    rename("outbox_message", "missing")
    try:
        yield
    finally:
        rename("missing", "outbox_message")


def test_an_update_keeps_the_focus_and_the_typed_text(page, shop):
    page.goto("/")
    for key in ("Tab", "Enter", "Tab"):  # the skip link, and the first stop after it
        page.keyboard.press(key)
    expect(page.get_by_role("link", name="Pause updates")).to_be_focused()
    page.get_by_label("Id or fields").focus()
    page.keyboard.type("order-")

    shop.fail("a1")  # its banner appears above the box
    shows(page.locator("main"), "ship has 1")
    page.keyboard.type("7")

    expect(page.get_by_label("Id or fields")).to_have_value("order-7")


def test_the_focus_and_an_open_traceback_stay_with_their_event(page, shop):
    shop.fail("a1")
    page.goto(SHIP)
    page.locator("summary").click()
    page.get_by_role("link", name="Skip", exact=True).focus()
    link = page.locator(":focus").get_attribute("href")

    shop.fail("b1")  # its row is listed first
    expect(page.locator("tbody tr")).to_have_count(2, timeout=TIMEOUT_MS)

    expect(page.locator("tbody tr").last.locator(":focus")).to_have_attribute("href", link)
    assert page.locator("details").evaluate_all("all => all.map(it => it.open)") == [False, True]


def test_following_a_replay_shows_its_failure_and_adds_no_history(page, shop):
    shop.fail("a1")
    page.goto("/failed")
    page.get_by_role("link", name="Replay").click()
    page.get_by_role("button", name="Replay 1 event").click()
    page.wait_for_url("**done=replay*")

    fail_again(shop, RETRY)
    shows(page.get_by_role("status"), "It has failed again.")
    page.wait_for_event("response")  # a further update
    page.go_back()

    assert "/confirm?" in page.url


def test_the_overview_reports_a_database_error_and_recovers(page, shop):
    alert = page.get_by_role("alert")
    with database_error(shop):
        assert page.goto("/").status == 503
    page.get_by_label("Id or fields").fill("order-7")

    with database_error(shop):
        shows(alert, "This page is out of date")
    expect(alert).to_be_hidden(timeout=TIMEOUT_MS)

    expect(page).to_have_title("Overview · shop")
    expect(page.get_by_label("Id or fields")).to_have_value("order-7")


def test_a_skip_needs_more_than_spaces_and_survives_a_double_click(page, shop):
    shop.fail("a1")
    page.goto(LETTERS)
    page.get_by_role("link", name="Skip 1").click()
    page.get_by_label("Reason").fill("  ")
    expect(page.locator("input:invalid")).to_have_count(1)
    page.get_by_label("Reason").fill("obsolete")

    # The browser abandons the first request of a double click, which the server still completes.
    form = page.locator("form")
    fields = form.evaluate("it => Object.fromEntries(new FormData(it))")
    page.request.post(form.get_attribute("action"), form=fields)
    page.get_by_role("button", name="Skip 1 event").click()

    expect(page.locator(".notice.success")).to_have_text("1 event had already been skipped.")
    assert states(shop.engine) == [("SKIPPED", 1)]


@pytest.mark.parametrize("width", [1201, 1024, 375])  # 1,201 is the least with a sidebar
def test_no_page_scrolls_sideways(page, shop, width):
    name = "accounting.reconcile_the_invoices_of_customers_with_their_monthly_statements"
    shop.store.register([Registration(subscriber=name, event_type="step")])
    shop.fail("a1 b1")
    queues = claim(shop.store, name)
    for queue, result in zip(queues, (DEAD, RETRY), strict=True):
        queue.result = result
    shop.store.release(queues)
    dead_letter(shop.app.store, "0195f3a2-7c1e-7abc-8def-aaaaaaaaaaaa")
    page.set_viewport_size({"width": width, "height": 700})

    for path in ("/", "/subscribers", "/failed", "/blocked", SHIP, LETTERS, "/dead-letters/outbox"):
        page.goto(path)
        assert overflows(page) == 0, path


def test_the_story_of_an_id_does_not_scroll_sideways(browser, trips):
    key = "the-key"
    timer_id = start_trip(trips, key)
    fail_timeout(trips, timer_id)
    # Long names and ids without a space, which would need a model of their own.
    lengthen = """() => {
        const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
        while (texts.nextNode()) {
            const text = texts.currentNode;
            text.data = text.data.replace(/durable[.]|the-key/g, "reconcile_invoices_".repeat(4));
        }
    }"""
    paths = (
        f"/messages?q={key}",
        f"/history?aggregate_id={key}",
        f"/saga?type=durable.trip&key={key}",
        f"/message?id={timer_id}",
        f"/chain?id={timer_id}",
        "/sagas",
        "/timers",
    )

    with served(trips) as address, browser.new_context(base_url=address) as context:
        page = context.new_page()
        for path in paths:
            assert page.goto(path).ok
            page.evaluate(lengthen)
            for width in (1201, 1024, 375):
                page.set_viewport_size({"width": width, "height": 700})
                assert overflows(page) == 0, (path, width)


def test_a_phone_has_a_closed_menu_and_labelled_times(page, shop):
    shop.fail("a1")
    page.set_viewport_size({"width": 375, "height": 667})
    page.goto("/")
    assert page.locator("aside").bounding_box()["height"] < 70

    page.get_by_role("button", name="Menu").press("Enter")
    page.get_by_role("link", name="Failed", exact=True).click()

    label = page.locator("td.time").evaluate("it => getComputedStyle(it, '::before').content")
    assert "Stored (UTC)" in label
