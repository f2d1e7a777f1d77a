"""The words in tables and remarks are true of jobs, retries and purged rows."""

import pytest

from tests.adapters.cli.test_messages_jobs import words
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import HOUR, TABLES, change

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

DELIVERIES = TABLES.deliveries


@pytest.fixture
def run(cli, receipts, monkeypatch):
    monkeypatch.setitem(globals(), "APP", receipts.app)
    monkeypatch.setenv("PRAGMATIC_DDD_APP", f"{__name__}:APP")
    return cli


def retry_the_dead_letters(receipts):
    now = receipts.app.operations.database_time()
    retry = {"status": "RETRYING", "due_at": now + HOUR, "failing_since": now - HOUR / 60}
    change(receipts.app.engine, DELIVERIES, DELIVERIES.c.status == "FAILED", **retry)


@pytest.mark.parametrize("subscriber", ["mail", SendReceipt.event_type])
def test_a_purged_job_is_not_called_received_or_a_timeout(run, receipts, subscriber):
    job_id = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1))
    receipts.work()
    with receipts.app.engine.begin() as connection:
        connection.execute(receipts.app.store.table.delete())
        connection.execute(DELIVERIES.delete().where(DELIVERIES.c.subscriber == "audit"))
    change(receipts.app.engine, DELIVERIES, subscriber=subscriber)

    assert "shop.send-receipt DELIVERED" in words(run("history show shop.send-receipt ann").out)
    for path in ("/history?aggregate_id=ann", f"/chain?id={job_id}"):
        assert "Delivered" in text_of(visitor_of(receipts.app).get(path)), path


def test_a_filter_that_matches_only_retries_says_how_to_select_them(run, receipts):
    receipts.enqueue(SendReceipt(order_id=-1))
    receipts.work()
    retry_the_dead_letters(receipts)

    for options in ("--all", "--subscriber mail --all"):
        remark = run(f"replay {options}").err
        assert "not included: 1 retrying message of subscriber mail" in remark
        assert "add --retrying" in remark
        assert "to skip one, pass its id" in run(f"skip {options} --reason test").err
    assert "--retrying" not in run("replay --subscriber audit --all").err
    assert "not included" not in run("replay --all --retrying --dry-run").err


def test_status_names_the_failures_of_a_subscriber_that_also_succeeds(run, receipts):
    receipts.enqueue(SendReceipt(order_id=-1), SendReceipt(order_id=1))
    receipts.work()

    failed = run("status").out
    retry_the_dead_letters(receipts)
    retrying = run("status").out

    for shown, state in ((failed, "has dead letters"), (retrying, "retrying")):
        row = next(line for line in shown.splitlines() if line.startswith("mail "))
        assert row.endswith(state)
    assert {item["activity"] for item in run("status --json").json["subscribers"]} == {"active"}


def test_tables_name_a_job_without_its_generated_key(run, receipts):
    receipts.enqueue(SendReceipt(order_id=-1))
    receipts.work()
    receipts.enqueue(SendReceipt(order_id=7), after=HOUR)

    for command in ("history show 7", "timers list"):
        assert "waiting JOB job shop.send-receipt shop.send-receipt -" in words(run(command).out)
    assert "mail shop.send-receipt 0" in words(run("status").out)
    assert run("timers list --json").json["timers"][0]["kind"] == "EVENT"
