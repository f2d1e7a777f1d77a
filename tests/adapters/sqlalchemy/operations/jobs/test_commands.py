"""``list``, ``show`` and ``run-again``."""

import pytest

from pragmatic_ddd_sqlalchemy.operations.jobs import search
from tests.adapters.sqlalchemy.durable.service import HOUR, TABLES, change
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


@pytest.fixture
def run(cli, receipts, monkeypatch):
    monkeypatch.setitem(globals(), "APP", receipts.app)
    monkeypatch.setenv("PRAGMATIC_DDD_APP", f"{__name__}:APP")
    return cli


def words(text):
    return " ".join(text.split())


def test_a_failed_job_is_found_by_its_field_and_shown_as_failed(run, receipts):
    job_id = receipts.enqueue(SendReceipt(order_id=-4711, details={"to": ["\x1b[2J\u202e"]}))
    receipts.enqueue(SendReceipt(order_id=1))
    receipts.work()

    found = run("list --field order_id=-4711").out
    shown = run(f"show {job_id}").out

    assert found.count("\n") == 2
    assert run("list").err == ""
    assert "not included" in run("list --error mailbox").err
    for listing in (found, run("list").out):
        assert f"{job_id} failed (mail) shop.send-receipt - order_id=-4711" in words(listing)
        assert "no-key" not in listing
        assert listing.replace("\n", "").isprintable()
    assert f"{job_id} done" in words(run("list --field order_id=-4711 --subscriber audit").out)
    assert words(shown).startswith(f"job shop.send-receipt {job_id} outcome failed (mail)")
    assert 'raise ValueError("mailbox unavailable")' in shown
    item, _ = run("list --json").json["messages"]
    assert (item["status"], item["error"], item["outcome"]) == ("SENT", None, "failed")
    assert item["fields"]["order_id"] == -4711
    assert "raise" in run(f"show {job_id} --json").json["subscribers"][1]["traceback"]


def test_show_finds_a_job_before_it_has_reached_its_subscriber(run, receipts):
    waiting = receipts.enqueue(SendReceipt(order_id=1))
    scheduled = SendReceipt(order_id=2, details={"to": ["long address " * 10]})
    receipts.enqueue(scheduled, after=HOUR)
    (timer,) = receipts.app.timers.search().entries

    assert "no relay has published it yet" in run(f"show {waiting} --subscriber mail").out
    assert run(f"show {timer.id} --json").json["outcome"] == "scheduled"
    assert "long address " * 10 in run(f"show {timer.id}").out
    run(f"show {scheduled.event_id}").assert_error(1, "is stored under a new id")
    change(receipts.app.engine, TABLES.timers, kind="TIMEOUT")
    run(f"show {timer.id}").assert_error(1, "timers show")


def test_a_search_says_what_it_has_not_read(run, receipts, database, monkeypatch):
    monkeypatch.setattr(search, "MAX_ROWS", 1)
    monkeypatch.setattr(search, "_WINDOW_ROWS", 1)
    outbox = receipts.app.store.table
    wanted = receipts.enqueue(SendReceipt(order_id=1), SendReceipt(order_id=2))
    change(database, outbox, outbox.c.message_id != wanted, payload='{"$fernet": "gAAAA"}')

    first = run("list --field order_id=1")

    assert "1 payloads could not be read" in first.err
    assert "stopped early" in first.err
    assert "no messages match" not in first.err
    assert wanted in run("list --field order_id=1", *first.err.split()[-2:]).out


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--field 4711", "expected NAME=VALUE"),
        ("--field a=1 --field a=2", "given twice"),
        ("--field a=1 --status failed", "--status applies to one"),
        ("--field a=1 --after 7", "the previous search printed"),
        ("--after outbox:7", "pass --after-id"),
    ],
)
def test_an_invalid_search_is_a_usage_error(run, options, problem):
    run(f"list {options}").assert_error(2, problem)


def test_run_again_names_the_subscribers_and_asks(run, receipts):
    job_id = receipts.enqueue(SendReceipt(order_id=7))
    receipts.work()

    assert "These subscribers will run: audit, mail" in run(f"run-again {job_id}", typed="n").err
    assert run(f"run-again {job_id} --dry-run --json").json["message_id"] is None
    assert receipts.app.operations.count() == 1
    new_id = run(f"run-again {job_id} --json", typed="y").json["message_id"]
    receipts.work()

    assert [job.event_id for job, _ in receipts.sent] == [job_id, new_id]
    run(f"run-again {job_id} --database {receipts.app.engine.url}").assert_error(1, "pass --app")


def test_a_subscribers_rows_are_listed_and_shown_without_the_outbox(run, receipts):
    """A consumer's database user needs no privilege on it."""
    failed = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1))
    blocked = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2))
    receipts.work()
    receipts.app.store.table.drop(receipts.app.engine)

    listed = run("list --subscriber mail --json").json["messages"]
    shown = run(f"show {blocked} --subscriber mail --json").json

    assert [(row["message_id"], row["outcome"]) for row in listed] == [
        (failed, "failed"),
        (blocked, "waiting"),
    ]
    assert (shown["status"], shown["fields"]["order_id"]) == ("PENDING", 2)
    run("show unknown").assert_error(1, "outbox_message does not exist")
