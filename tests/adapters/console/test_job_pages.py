"""The console's pages and actions for jobs."""

import re

from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.operations.jobs import search
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import GROUP, HOUR, publish
from tests.support.durable.store_steps import events

JOB = "shop.send-receipt"
MAIL = f"subscriber=mail&consumer_group={GROUP}"
MARKUP = '"><i>\x1b\u202e'


def leading_outcome(page):
    return re.search(r'<span class="badge [^"]*">([^<]*)<', page.text)[1]


def schedule(receipts, job):
    """Return the id of the only timer, which is not that of the enqueued object."""
    receipts.enqueue(job, after=HOUR)
    (timer,) = receipts.app.timers.search().entries
    return timer.id


def test_the_page_of_a_failed_job_leads_with_each_subscribers_outcome(receipts):
    job_id = receipts.enqueue(SendReceipt(order_id=-1))
    receipts.work()
    visitor = visitor_of(receipts.app)

    page = visitor.get("/messages", params={"q": f" {job_id} "})

    assert leading_outcome(page) == "Failed"
    assert re.search("Failed mail .* mailbox unavailable .*in mail .* Done audit", text_of(page))
    assert not re.search("Sent|failed send|Run again", text_of(page))
    assert "Replay" not in visitor_of(receipts.app, read_only=True).get(page.url).text
    skipped = visitor.submit(visitor.click(page, "Skip"), reason="no address")
    assert (skipped.url.path, leading_outcome(skipped)) == ("/message", "Partly skipped")
    assert "Skipped 1 event." in skipped.text


def test_every_list_shows_the_fields_as_text_instead_of_a_generated_key(receipts):
    details = {"to": [MARKUP]}
    job_id = receipts.enqueue(SendReceipt(order_id=-1, details=details))
    receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1, details=details))
    receipts.enqueue(SendReceipt(order_id=-1, details=details), after=HOUR)
    receipts.work()
    visitor = visitor_of(receipts.app)

    for path in (
        "/failed",
        "/blocked",
        "/messages",
        "/messages?outcome=failed",
        "/messages?q=order_id=-1",
        "/timers",
        f"/chain?id={job_id}",
        f"/history?aggregate_type={JOB}&aggregate_id=ann",
        f"/subscriber?{MAIL}",
        f"/subscriber/message?{MAIL}&id={job_id}",
        f"/dead-letters/subscriber?{MAIL}",
    ):
        page = visitor.get(path)
        is_heading = path.startswith("/subscriber/message")
        assert f"order_id=-1 {'for' if is_heading else 'details='}" in text_of(page), path
        assert "no-key" not in text_of(page).partition("Payload")[0], path
        assert not re.search("<i>|[\x1b\u202e]|>Sent</span>", page.text), path
    assert JOB not in visitor.get("/messages?outcome=failed&error=other").text
    assert job_id in visitor.get("/messages?error=mailbox").text


def test_an_erased_job_cannot_run_again(receipts):
    job_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=1))
    receipts.work()
    visitor = visitor_of(receipts.app)
    assert "Run again" in visitor.get(f"/message?id={job_id}").text

    receipts.app.history.erase(JOB, "ann", by="ann", reason="request")

    assert "Run again" not in visitor.get(f"/message?id={job_id}").text


def test_a_cancelled_job_can_run_again_after_the_purge_until_it_is_erased(receipts):
    job_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1))
    receipts.work()
    receipts.app.jobs.cancel([job_id], by="ann", reason="no address")
    with receipts.app.engine.begin() as connection:
        connection.execute(receipts.app.store.table.delete())
    visitor = visitor_of(receipts.app)
    assert "Run again" in visitor.get(f"/message?id={job_id}").text

    receipts.app.history.erase(JOB, "ann", by="ann", reason="request")

    assert "Run again" not in visitor.get(f"/message?id={job_id}").text


def test_a_job_has_a_page_without_an_outbox_row(receipts, shop):
    scheduled_id = schedule(receipts, SendReceipt(order_id=7))
    shop.fail("a1")
    visitor = visitor_of(receipts.app)

    scheduled = visitor.click(visitor.get("/timers"), JOB)
    received = visitor.get("/message?id=a1")

    assert leading_outcome(scheduled) == "Scheduled"
    assert '"order_id" : 7' in text_of(scheduled)
    assert leading_outcome(received) == "Failed"
    assert "HTTP 503" in received.text
    assert "Payload" in received.text
    outbox_only = visitor_of(receipts.app.operations)
    for message_id in (scheduled_id, "a1"):
        assert outbox_only.get(f"/message?id={message_id}").status_code == 404


def test_a_search_takes_several_fields_or_a_key(receipts):
    wanted = receipts.enqueue(SendReceipt(order_id=7, details={"to": [f"Ann O'Lee {MARKUP}"]}))
    other = receipts.enqueue(SendReceipt(aggregate_id="bob", order_id=7))
    visitor = visitor_of(receipts.app)

    def found(text):
        page = visitor.get("/messages", params={"q": text})
        assert "<i>" not in page.text
        return set(re.findall(r'<small class="id">([\w-]+)<', page.text))

    assert found("order_id=7") == {wanted, other}
    assert found(f"details.to=Ann O'Lee {MARKUP}  order_id=7") == {wanted}
    assert found("bob") == {other}
    assert found("order_id=70") == found(MARKUP) == set()


def test_a_search_says_what_it_has_not_read_and_continues(receipts, monkeypatch):
    monkeypatch.setattr(search, "MAX_ROWS", 2)
    monkeypatch.setattr(search, "_WINDOW_ROWS", 2)
    job_id = receipts.enqueue(SendReceipt(order_id=1), SendReceipt(order_id=2))
    receipts.app.store.store([a_message(payload=b'{"$fernet": "gAAAA"}')])
    visitor = visitor_of(receipts.app)

    first = visitor.get("/messages?q=order_id=1")

    assert "stopped early" in first.text
    assert "1 payload could not be read" in first.text
    assert job_id not in first.text
    assert job_id in visitor.click(first, "Continue the search").text


def test_running_again_is_confirmed_guarded_logged_and_happens_once(receipts, caplog):
    job_id = receipts.enqueue(SendReceipt(order_id=7))
    receipts.work()
    visitor = visitor_of(receipts.app)
    reader = visitor_of(receipts.app, read_only=True)
    confirmation = visitor.click(visitor.get(f"/message?id={job_id}"), "Run again")
    reader.client.cookies = visitor.client.cookies

    assert "side effects: audit mail" in text_of(confirmation)
    assert "Run again" not in reader.get(f"/message?id={job_id}").text
    assert reader.get(confirmation.url).status_code == 403
    assert reader.submit(confirmation).status_code == 403
    assert visitor.submit(confirmation, csrf="0" * 64).status_code == 403
    assert visitor.submit(confirmation, new_id="x").status_code == 400
    assert receipts.app.operations.count() == 1

    copy = visitor.submit(confirmation)
    double_click = visitor.submit(confirmation)
    receipts.work()

    assert "Enqueued this copy" in copy.text
    assert double_click.url == copy.url
    new_id = copy.url.params["id"]
    assert [job.event_id for job, _ in receipts.sent] == [job_id, new_id]
    assert f"run again (job) by 'operator' from '127.0.0.1': enqueued as '{new_id}'" in caplog.text


def test_a_refusal_to_run_again_gives_the_reason(receipts):
    failed_id = receipts.enqueue(SendReceipt(order_id=-1))
    done_id = receipts.enqueue(SendReceipt(order_id=1))
    receipts.work()
    outbox = receipts.app.operations
    without_app = visitor_of(outbox, subscribers=SubscriberOperations(outbox.store))

    refusal = visitor_of(receipts.app).get(f"/message/rerun?id={failed_id}")

    assert (refusal.status_code, "has failed" in refusal.text) == (409, True)
    assert "Run again" not in without_app.get(f"/message?id={done_id}").text
    assert without_app.get(f"/message/rerun?id={done_id}").status_code == 409


def test_cancelling_is_confirmed_guarded_and_logged(receipts, caplog):
    waiting_id = receipts.enqueue(SendReceipt(order_id=1))
    scheduled_id = schedule(receipts, SendReceipt(order_id=2))
    visitor = visitor_of(receipts.app)
    reader = visitor_of(receipts.app, read_only=True)
    confirmation = visitor.click(visitor.get(f"/message?id={waiting_id}"), "Cancel")
    reader.client.cookies = visitor.client.cookies

    assert "Cancel" not in reader.get(f"/message?id={waiting_id}").text
    assert reader.get(confirmation.url).status_code == 403
    assert reader.submit(confirmation, reason="mistake").status_code == 403
    assert visitor.submit(confirmation, reason="mistake", csrf="0" * 64).status_code == 403
    assert visitor.submit(confirmation, reason=" ").status_code == 400
    assert receipts.jobs.find(waiting_id).outcome == "waiting"

    cancelled = visitor.submit(confirmation, reason=MARKUP)
    of_timer = visitor.click(visitor.get(f"/message?id={scheduled_id}"), "Cancel")

    assert "Cancelled the job." in cancelled.text
    assert "skipped by operator" in cancelled.text
    assert "<i>" not in cancelled.text
    assert "Cancelled the job." in visitor.submit(of_timer, reason="mistake").text
    assert (
        f"cancel (job) by 'operator' from '127.0.0.1': requested for '{waiting_id}'" in caplog.text
    )
    receipts.work()
    assert (receipts.sent, receipts.jobs.find(scheduled_id).outcome) == ([], "cancelled")


def test_a_console_does_not_cancel_the_deliveries_of_another_group(shop):
    shop.store.store(events("a1"))
    visitor = visitor_of(shop.app)
    confirmation = visitor.get("/message/cancel?id=a1")
    assert confirmation.is_success
    shop.store_of("other").store(events("a1"))

    for refusal in (visitor.get(confirmation.url), visitor.submit(confirmation, reason="mistake")):
        assert (refusal.status_code, "Another consumer group" in refusal.text) == (409, True)


def test_what_was_not_cancelled_is_reported(receipts):
    job_id = receipts.enqueue(SendReceipt(order_id=1))
    publish(receipts.app, "a1")
    (event,) = receipts.jobs.search({"label": "a1"}).jobs
    visitor = visitor_of(receipts.app)
    confirmation = visitor.click(visitor.get(f"/message?id={job_id}"), "Cancel")
    assert "Cancel" not in visitor.get(f"/message?id={event.message_id}").text
    receipts.work()

    assert "not cancelled: already finished" in visitor.submit(confirmation, reason="late").text
