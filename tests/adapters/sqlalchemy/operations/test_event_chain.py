"""The search by correlation id, and its page."""

import pytest

from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.operations.history.correlation import find_chain
from tests.adapters.console.conftest import store
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import TABLES, change, on_every_database
from tests.support.durable.workflow import Begun, Moved, a_saga_app, idle, send

__all__ = ["store"]


def effect(message_id, cause, chain="request"):
    return a_message(message_id, headers={"correlation-id": chain, "causation-id": cause})


def drawn(chain, label=lambda event: event.message_id):
    return " ".join("-" * len(levels) + label(event) for event, levels in chain.tree())


@on_every_database
def test_any_id_finds_the_whole_tree_and_nothing_else(shop):
    root, outbox = 'r%_/\\"é', shop.app.store
    effects = [effect("a", root, root), effect("b", root, root), effect("c", "a", root)]
    others = [effect("x", "y", root.replace("r", "R")), a_message("z", headers={"tenant": root})]
    outbox.store([a_message(root), *others, *effects])

    for any_id in (root, "c"):
        assert drawn(find_chain(outbox, shop.app.subscribers, any_id)) == f"{root} -a --c -b"
    for any_id in ("%", "\0", "r" * 4096):
        assert not find_chain(outbox, shop.app.subscribers, any_id).events


@on_every_database
def test_a_chain_has_timers_early_events_and_handled_timeouts(new_engine):
    app = a_saga_app(new_engine())

    def types(any_id):
        chain = find_chain(app.store, app.subscribers, any_id)
        return drawn(chain, lambda event: event.row["event_type"].removeprefix("durable."))

    with app:
        waiting, fired = send(app, Begun, "later", "w"), send(app, Begun, "now", "f")
        early = send(app, Moved, "early", "e")
        idle(app)
        assert types(waiting.event_id) == "begun -timed-out"
        assert types(early.event_id) == "moved -moved"
        for any_id in find_chain(app.store, app.subscribers, fired.event_id).events:
            assert types(any_id) == "begun timed-out -echo"
        visitor = visitor_of(app)
        page = text_of(visitor.click(visitor.get(f"/message?id={fired.event_id}"), "Show chain"))
        assert "durable.timed-out Saga timeout" in page
        assert "durable.trip · done" in page


def test_a_received_event_that_failed_is_found_in_its_own_group_only(shop):
    shop.fail("a1 b1")
    shop.fail("c1", store=shop.store_of("other"))
    change(shop.engine, TABLES.deliveries, headers='{"correlation-id":"request"}')

    page = text_of(visitor_of(shop.app).get("/chain?id=request"))

    assert page.count("Delivered") == page.count("ship · failed ship : HTTP 503") == 2
    bounded = find_chain(shop.app.store, shop.app.subscribers, "request", max_rows=1)
    assert (len(bounded.events), bounded.partly_scanned) == (1, {"unhandled deliveries"})


def test_the_scan_is_bounded_and_can_be_continued(store):
    store.store([effect(message_id, "") for message_id in "abcdefg"])

    def search(any_id="request", **options):
        return find_chain(store, None, any_id, max_rows=3, **options)

    newest, around = search(), search("c")
    assert (drawn(newest), newest.newer) == ("e f g", None)
    assert drawn(around) == drawn(search(until_id=newest.older)) == "b c d"
    assert drawn(search(until_id=around.newer)) == "e f g"


def test_cycles_unknown_causes_and_markup_need_no_durable_tables(store):
    store.store([effect("a", "b"), effect("b", "a"), effect("c", "c"), effect("d", "<b>\x1b")])

    page = visitor_of(store, subscribers=SubscriberOperations(store)).get("/chain?id=request")

    assert drawn(find_chain(store, None, "a")) == "<b>\x1b -d a -b c"
    assert "&lt;b&gt;\\x1b" in page.text
    assert text_of(page).count("form a cycle") == 2
    assert "The whole outbox was searched" in page.text


def test_a_deep_chain_is_cut_with_a_notice(store):
    store.store([effect(str(number + 1), str(number)) for number in range(1100)])

    page = text_of(visitor_of(store).get("/chain?id=request"))

    assert "Only its first 300 events" in page
    assert "level 300, caused by" in page
    assert len(list(find_chain(store, None, "1", max_events=2000).tree())) == 1101


@pytest.mark.parametrize("headers", ["{", "[]", '{"correlation-id": 1}'])
def test_unreadable_headers_start_a_chain(store, headers):
    store.store([a_message("a")])
    change(store.engine, store.table, headers=headers)

    assert drawn(find_chain(store, None, "a")) == "a"
