"""A search says if it omits the events of other services."""

import pytest

from tests.adapters.cli.test_messages_jobs import run, words
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import TABLES, change, on_every_database

__all__ = ["run"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

NOTICE = "omits any events from other services"


def through_a_broker(receipts, *jobs):
    """Handle the service's own jobs, and give their deliveries a topic, as a consumer does."""
    message_id = receipts.enqueue(*jobs)
    receipts.work()
    change(receipts.app.engine, TABLES.deliveries, topic="orders")
    return message_id


def from_another_service(receipts, job):
    message_id = through_a_broker(receipts, job)
    outbox = receipts.app.store.table
    with receipts.app.engine.begin() as connection:
        connection.execute(outbox.delete().where(outbox.c.message_id == message_id))
    return message_id


@on_every_database
def test_list_says_where_a_handled_event_of_another_service_is(run, receipts):
    message_id = from_another_service(receipts, SendReceipt(aggregate_id="123", order_id=1))

    for options in ("--field aggregate_id=123", "--field order_id=1 --subscriber mail", ""):
        listed = run(f"list {options}")
        assert (listed.code, listed.out) == (0, "")
        assert "events from other services" in listed.err
        assert "history show" in listed.err
    [found] = run("list --aggregate 123 --json").json["messages"]
    assert (found["message_id"], found["outcome"], found["status"]) == (message_id, "done", None)
    assert run("list --field order_id=1 --json").json["messages"] == []
    assert "other services" not in run("list --status failed").err
    advised = run("list --subscriber mail --aggregate 123")
    assert (message_id in advised.out, advised.err) == (True, "")
    assert message_id in run("history show shop.send-receipt 123").out


@pytest.mark.parametrize(
    "options",
    ["--type shop.send-receipt", "--field order_id=1", "--field order_id=1 --subscriber mail"],
)
def test_an_empty_search_ends_with_where_else_to_look(run, receipts, options):
    from_another_service(receipts, SendReceipt(aggregate_id="123", order_id=1))

    *_, result, remark = run(f"list {options}").err.splitlines()

    assert result == "no messages match"
    assert "history show" in remark


def test_history_names_a_list_that_has_the_events_of_another_service(run, receipts):
    from_another_service(receipts, SendReceipt(aggregate_id="123", order_id=1))

    run("history show shop.send-receipt 12").assert_error(1, "--subscriber NAME")
    assert "shop.send-receipt 123" in words(run("list --subscriber mail").out)


def test_a_search_with_matches_says_that_others_may_be_missing(run, receipts):
    from_another_service(receipts, SendReceipt(order_id=1))
    own = through_a_broker(receipts, SendReceipt(order_id=1))

    listed = run(f"list --field order_id=1 --database {receipts.app.engine.url}")

    assert own in listed.out
    assert "not searched: any events from other services" in listed.err


def test_the_remark_survives_many_later_events_of_the_service_itself(run, receipts):
    from_another_service(receipts, SendReceipt(aggregate_id="123", order_id=0))
    through_a_broker(receipts, *(SendReceipt(order_id=number) for number in range(1, 52)))

    assert "events from other services" in run("list --field aggregate_id=123").err
    assert NOTICE in text_of(visitor_of(receipts.app).get("/messages?q=aggregate_id=123"))


def test_only_a_search_or_an_empty_list_has_the_remark(run, receipts):
    receipts.enqueue(SendReceipt(aggregate_id="123", order_id=1))
    visitor = visitor_of(receipts.app)

    assert "events from other services" in run("list --type shop.send-receipt").err
    for options in ("", "--aggregate 123", "--unconfirmed", "--error timeout"):
        assert "other services" not in run(f"list {options}").err
    for query in ("", "q=order_id%3D1&outcome=failed"):
        assert NOTICE not in text_of(visitor.get(f"/messages?{query}"))
    for outcome in ("done", "cancelled"):
        assert NOTICE in text_of(visitor.get(f"/messages?q=order_id%3D1&outcome={outcome}"))


def test_show_says_that_the_payload_is_not_kept(run, receipts):
    message_id = from_another_service(receipts, SendReceipt(order_id=1))

    assert "fields (not kept after handling)" in words(run(f"show {message_id}").out)
    delivery = run(f"show {message_id} --subscriber mail").out
    assert "payload (not kept after handling)" in words(delivery)
    assert run(f"show {message_id} --json").json["fields"] is None
    assert run(f"show {message_id} --subscriber mail --json").json["payload"] == "null"


def test_show_does_not_call_an_unhandled_payload_dropped(run, receipts):
    message_id = from_another_service(receipts, SendReceipt(order_id=1))
    change(receipts.app.engine, TABLES.deliveries, status="FAILED", payload='{"$fernet": "gAAAA"}')

    assert "fields (not readable)" in words(run(f"show {message_id}").out)


def test_show_still_calls_an_encrypted_payload_unreadable(run, receipts):
    message_id = through_a_broker(receipts, SendReceipt(order_id=1))
    change(receipts.app.engine, receipts.app.store.table, payload='{"$fernet": "gAAAA"}')

    assert "fields (not readable)" in words(run(f"show {message_id}").out)


def test_the_console_links_to_the_handled_events_of_another_service(receipts):
    message_id = from_another_service(receipts, SendReceipt(aggregate_id="123", order_id=1))
    visitor = visitor_of(receipts.app)

    by_field = visitor.get("/messages", params={"q": "aggregate_id=123"})
    by_id = visitor.get("/messages?q=123")

    assert NOTICE in text_of(by_field)
    assert message_id in visitor.click(by_field, "history").text
    assert (message_id in by_id.text, NOTICE in text_of(by_id)) == (True, False)


def test_the_consoles_link_escapes_the_searched_id(receipts):
    page = visitor_of(receipts.app).get("/messages", params={"q": '"><b>&'})

    assert '/history?aggregate_id=%22%3E%3Cb%3E%26"' in page.text
    assert "<b>" not in page.text
