"""``list``, ``show``, ``run-again``, and the names that ``cancel`` selects."""

import pytest

from pragmatic_ddd_sqlalchemy.operations.jobs import search
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt
from tests.support.databases import user_with
from tests.support.durable.service import HOUR, TABLES, change, on_postgresql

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
    assert "mail FAILED ValueError: mailbox" in words(run("list --error mailbox").out)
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
    change(receipts.app.engine, TABLES.timers, kind="EARLY")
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


def test_a_subscribers_rows_are_listed_and_shown_without_the_outbox(run, receipts, request):
    """A consumer's database user needs no privilege on it."""
    failed = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=-1))
    blocked = receipts.enqueue(SendReceipt(aggregate_id="ann", order_id=2))
    receipts.work()
    receipts.app.store.table.drop(receipts.app.engine)
    request.addfinalizer(lambda: receipts.app.store.table.create(receipts.app.engine))

    listed = run("list --subscriber mail --json").json["messages"]
    shown = run(f"show {blocked} --subscriber mail --json").json

    assert [(row["message_id"], row["outcome"]) for row in listed] == [
        (failed, "failed"),
        (blocked, "waiting"),
    ]
    assert (shown["status"], shown["fields"]["order_id"]) == ("PENDING", 2)
    run("show unknown").assert_error(1, "outbox_message does not exist")


@on_postgresql
def test_a_user_who_may_read_only_the_outbox_is_warned(run, receipts):
    job_id = receipts.enqueue(SendReceipt(order_id=7))
    warning = "warning: this user may not read the tables of subscribers"

    with user_with(receipts.app.engine, "SELECT ON outbox_message") as url:
        for command in (f"show {job_id}", "show unknown", "list", "list --field order_id=8"):
            assert run(command, "--database", url).err.count(warning) == 1

    assert run(f"show {job_id}").err == ""


@pytest.fixture
def three_names(receipts):
    """A timer and an outbox row under the job's name, its alias and another service's name."""
    for name in ("shop.mail-receipt", "billing.charge", "shop.send-receipt"):
        receipts.enqueue(SendReceipt(order_id=1))
        receipts.enqueue(SendReceipt(order_id=2), after=HOUR)
        with receipts.app.engine.begin() as connection:
            for table in (receipts.app.store.table, TABLES.timers):
                renaming = table.update().filter_by(event_type="shop.send-receipt")
                connection.execute(renaming.values(event_type=name, aggregate_type=name))


@pytest.mark.usefixtures("three_names")
def test_cancel_selects_the_applications_names_and_aliases(run, receipts):
    def selected(*options):
        return run("cancel --reason mistake --dry-run --json", *options).json["selected"]

    own = {"shop.mail-receipt": 2, "shop.send-receipt": 2}
    assert selected("--since", "1h") == selected("--type", "shop.send-receipt") == own
    assert selected("--type", "shop.mail-receipt") == {"shop.mail-receipt": 2}
    assert selected("--all", "--database", str(receipts.app.engine.url)) == own | {
        "billing.charge": 2
    }

    result = run("cancel --all --reason mistake", typed="y")

    assert (result.code, result.out) == (0, "cancelled 4 jobs\n")
    assert "not included: 2 billing.charge, which the application does not declare" in result.err
    assert "selected: 2 shop.mail-receipt, 2 shop.send-receipt\nCancel 4 jobs?" in result.err
    assert run("cancel --type billing.charge --reason gone --yes").out == "cancelled 2 jobs\n"
