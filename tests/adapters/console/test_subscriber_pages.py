"""The console's pages for subscribers."""

from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations
from tests.adapters.cli.test_status_missing_worker import miss_heartbeats, store_unsent
from tests.adapters.sqlalchemy.operations.shop import RETRY
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import GROUP, an_app, states

SHIP = f"/subscriber?subscriber=ship&consumer_group={GROUP}"


def test_the_overview_leads_to_tracebacks_and_actions(shop, caplog):
    shop.fail("a1 a2 b1")
    shop.fail("c1", RETRY)
    visitor = visitor_of(shop.app)
    page = visitor.click(visitor.get("/"), "ship")
    assert "in ship\n&lt;b&gt;\\x1b[2J" in page.text
    assert "Blocked in ship" in text_of(visitor.get("/blocked"))

    skipped = visitor.submit(visitor.click(page, "Skip"), reason="a test")
    visitor.submit(visitor.click(visitor.click(page, "Dead letters by error"), "Replay 2"))

    assert "skipped by operator: a test" in text_of(skipped)
    assert states(shop.engine) == [("PENDING", 0)] * 3 + [("SKIPPED", 1)]
    assert f"skip (subscriber 'ship' of '{GROUP}') by 'operator'" in caplog.text


def test_a_missing_worker_and_the_work_in_the_outbox_are_shown(shop):
    visitor = visitor_of(shop.app)
    assert "No worker" not in visitor.get("/").text

    miss_heartbeats(shop)
    assert "ship No worker 0 0" in text_of(visitor.get("/"))
    store_unsent(shop, "step", "step")
    shop.ship.pause()

    for path in ("/", "/blocked"):
        assert "ship Paused No worker 2 0" in text_of(visitor.get(path))
    assert "Events are waiting, but no process" in visitor.get(SHIP).text
    assert "Pending 0 and 2 in the outbox" in text_of(visitor.get(SHIP))


def test_only_an_operator_sees_the_name_of_the_service(shop):
    app = an_app(shop.engine, source="/warehouse", store=shop.app.store)

    assert "shop at 20" in text_of(visitor_of(app).get("/"))
    assert "shop" not in visitor_of(app, auth=lambda _: None).get("/").text


def test_a_pause_needs_a_token_and_a_writable_console(shop):
    visitor, reader = visitor_of(shop.app), visitor_of(shop.app, read_only=True)
    page = visitor.get("/subscribers")
    reader.client.cookies = visitor.client.cookies

    assert visitor.submit(page, csrf="0" * 64).status_code == 403
    assert reader.submit(page).status_code == 403
    assert 'method="post"' not in reader.get(SHIP).text
    paused = visitor.submit(page)
    assert "Paused by an operator" in text_of(paused)
    assert "Active" in text_of(visitor.submit(paused))


def test_a_console_reaches_only_the_groups_that_it_was_given(shop):
    shop.store_of("other")
    other, outbox = "/dead-letters" + SHIP.replace(GROUP, "other"), shop.app.operations
    everything = visitor_of(outbox, subscribers=SubscriberOperations(outbox.store))

    assert visitor_of(shop.app).get(other).status_code == 404
    assert visitor_of(outbox).get(SHIP).status_code == 404
    assert everything.get(other).status_code == 200
    assert everything.get(f"{other}%00").status_code == 404
