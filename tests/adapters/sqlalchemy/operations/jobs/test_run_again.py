"""Running a finished job again."""

import pytest

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.operations import JobOperations
from tests.adapters.sqlalchemy.operations.jobs.receipts import Receipts, SendReceipt
from tests.support.durable.service import HOUR, TABLES, change, on_every_database, publish


@on_every_database
def test_the_copy_has_a_new_id_and_the_same_fields_and_headers(new_engine, request):
    current = {"tenant": "acme"}
    receipts = Receipts(new_engine(), headers=lambda: {"tenant": current["tenant"]})
    request.addfinalizer(receipts.app.store.close)
    first_id = receipts.enqueue(SendReceipt(order_id=7))
    receipts.work()
    current.clear()

    assert receipts.jobs._review_run_again(first_id) == ["audit", "mail"]
    new_id = receipts.jobs.run_again(first_id, by="ann")
    receipts.work()

    (first, _), (second, context) = receipts.sent
    assert (first.event_id, second.event_id, second.order_id) == (first_id, new_id, 7)
    assert new_id != first_id
    assert second.aggregate_id == f"no-key:{new_id}"
    assert context.headers == {
        "tenant": "acme",
        "correlation-id": first_id,
        "causation-id": first_id,
    }
    assert receipts.outcomes(new_id) == ("done", {"audit": "done", "mail": "done"})


def test_the_copy_keeps_a_chosen_key(receipts):
    first_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=7))
    receipts.work()

    assert receipts.jobs.find(receipts.jobs.run_again(first_id, by="ann")).key == "ann"


def test_the_copy_of_a_renamed_job_is_a_job_with_the_new_name(receipts, database):
    first_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=7))
    receipts.work()
    outbox = receipts.app.store.table
    change(database, outbox, event_type="shop.mail-receipt", aggregate_type="shop.mail-receipt")

    new_id = receipts.jobs.run_again(first_id, by="ann")

    assert receipts.jobs.find(new_id).aggregate_type == "shop.send-receipt"
    assert receipts.jobs.cancel([new_id], by="ann", reason="mistake").cancelled == (new_id,)


def test_with_latest_only_a_copy_cannot_replace_a_later_job(receipts):
    @receipts.app.subscriber("index", latest_only=True)
    def index(job: SendReceipt):
        pass

    first_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=1))
    receipts.work()
    later_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2))

    with pytest.raises(SubscriptionError, match=f"replace the later job {later_id}"):
        receipts.jobs.run_again(first_id, by="ann")
    receipts.jobs.cancel([later_id], by="ann", reason="wrong")
    assert receipts.jobs._review_run_again(first_id) == ["audit", "index", "mail"]


def test_with_latest_only_an_earlier_job_does_not_block_a_cancelled_delayed_one(receipts):
    receipts.app.subscriber("index", event_type=SendReceipt, latest_only=True)(lambda _: None)
    receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=1))
    receipts.work()
    delayed_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2), after=HOUR)
    receipts.jobs.cancel([delayed_id], by="ann", reason="wrong")

    copy_id = receipts.jobs.run_again(delayed_id, by="ann")

    with pytest.raises(SubscriptionError, match=f"replace the later job {copy_id}"):
        receipts.jobs.run_again(delayed_id, by="ann")


def purge_outbox(receipts):
    with receipts.app.engine.begin() as connection:
        connection.execute(receipts.app.store.table.delete())


def test_a_cancelled_job_runs_again_from_its_delivery_once_the_outbox_is_purged(receipts):
    receipts.closed_mailboxes.update([7, 8])
    done = receipts.enqueue(SendReceipt(order_id=1))
    cancelled = receipts.enqueue(SendReceipt(order_id=7), headers={"tenant": "acme"})
    erased = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=8))
    receipts.work()
    purge_outbox(receipts)
    receipts.jobs.cancel([cancelled, erased], by="ann", reason="later")
    receipts.app.history.erase("shop.send-receipt", "ann", by="ann", reason="request")
    receipts.closed_mailboxes.clear()

    new_id = receipts.jobs.run_again(cancelled, by="ann")
    receipts.work()

    job, context = receipts.sent[-1]
    assert (job.event_id, job.order_id, context.headers["tenant"]) == (new_id, 7, "acme")
    for message_id in (done, erased):
        with pytest.raises(SubscriptionError, match="no longer stored"):
            receipts.jobs.run_again(message_id, by="ann")


def test_with_latest_only_a_later_job_counts_although_its_outbox_row_is_purged(receipts):
    @receipts.app.subscriber("index", latest_only=True)
    def index(job: SendReceipt):
        pass

    first_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1))
    later_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2))
    receipts.work()
    receipts.jobs.cancel([first_id], by="ann", reason="wrong")
    purge_outbox(receipts)

    with pytest.raises(SubscriptionError, match=f"replace the later job {later_id}"):
        receipts.jobs.run_again(first_id, by="ann")


def test_what_is_not_a_finished_job_is_refused(receipts, database):
    outbox = receipts.app.store.table
    done = receipts.enqueue(SendReceipt(order_id=1))
    failed = receipts.enqueue(SendReceipt(order_id=-1))
    erased = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2))
    publish(receipts.app, "a1")
    (event,) = receipts.jobs.search({"label": "a1"}).jobs
    receipts.work()
    receipts.app.history.erase("shop.send-receipt", "ann", by="ann", reason="request")
    waiting = receipts.enqueue(SendReceipt(order_id=3))

    def refusal(message_id, jobs=receipts.jobs):
        with pytest.raises(SubscriptionError) as raised:
            jobs.run_again(message_id, by="ann")
        return str(raised.value)

    assert refusal(failed).endswith(f"replay {failed} --subscriber mail`")
    assert "is waiting" in refusal(waiting)
    assert "only jobs" in refusal(event.message_id)
    assert "erased" in refusal(erased)
    assert "not found" in refusal("unknown")
    assert "only the application" in refusal(done, JobOperations(receipts.app.subscribers))
    with database.begin() as connection:
        connection.execute(TABLES.subscriptions.delete())
    assert "would be dropped" in refusal(done)
    with database.begin() as connection:
        connection.execute(TABLES.deliveries.delete())
        assert len(connection.execute(outbox.select()).all()) == 5
    assert "has no result here" in refusal(done)
