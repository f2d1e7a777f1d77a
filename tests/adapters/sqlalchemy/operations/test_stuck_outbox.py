"""``status`` and the console report an outbox that sends nothing, but not one that only waits."""

import contextlib

import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered, failed
from pragmatic_ddd_app.status_problems import find_problems
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from tests.adapters.cli.test_status_missing_worker import miss_heartbeats, store_unsent
from tests.support.console_visitor import text_of, visitor_of
from tests.support.databases import user_with
from tests.support.durable.service import change, on_every_database, on_postgresql

DAY = 24 * 60
FAILING = [("failing-sends", True)]
WARNING = [("failing-sends", False)]
IDLE = [("idle-outbox", True)]
REJECTED = [("failing-messages", True)]


def waiting(minutes, **columns):
    """Describe a row. Its times are in minutes before now."""
    return {"created_at": minutes, "due_at": minutes} | columns


def sent(minutes, **columns):
    return waiting(minutes, status="SENT", sent_at=minutes) | columns


def stored_job(minutes):
    return sent(minutes, receipt=STORED_RECEIPT, aggregate_type="mail", event_type="mail")


def in_outage(minutes, **columns):
    return waiting(minutes, failures=3, claimed_at=0, due_at=-1, last_error="down") | columns


def rejected(minutes, **columns):
    return in_outage(minutes, attempts=3, **columns)


CASES = {
    "a short outage": ([sent(60), in_outage(3)], WARNING),
    "a long outage": ([sent(60), in_outage(6), in_outage(1)], FAILING),
    "a short outage during a drain": ([sent(3), in_outage(60)], WARNING),
    "a long outage during a drain": ([sent(6), in_outage(60)], FAILING),
    "a retry in flight": ([in_outage(6, status="PROCESSING")], FAILING),
    "a skip is not a success": ([in_outage(6), sent(1, status="SKIPPED")], FAILING),
    "local jobs run during an outage": ([in_outage(6), stored_job(1), stored_job(0)], FAILING),
    "jobs after an outage": ([in_outage(60, claimed_at=20), sent(10), stored_job(0)], []),
    "a poison message among jobs": ([rejected(60), stored_job(0)], REJECTED),
    "a backoff after the outage": ([in_outage(60, claimed_at=20), sent(10)], []),
    "everything is rejected": ([sent(60), rejected(6), rejected(2)], FAILING),
    "a poison message in a quiet service": ([rejected(60), sent(30)], REJECTED),
    "a recent poison message": ([rejected(29), sent(20)], []),
    "between two scheduled runs": ([sent(3 * DAY), waiting(DAY - 5)], []),
    "no relay": ([sent(3 * DAY), waiting(DAY + 1)], IDLE),
    "a relay in a crash loop": ([waiting(DAY + 1, status="PROCESSING", due_at=-1)], IDLE),
    "no relay for a retry": ([rejected(3 * DAY, due_at=2 * DAY), sent(2 * DAY)], IDLE + REJECTED),
    "an old backlog that drains": ([sent(60), waiting(3 * DAY)], []),
    "not due": ([waiting(2 * DAY, due_at=-60)], []),
    "resent": ([waiting(2 * DAY, receipt="orders/1")], []),
    "unconfirmed for a moment": ([sent(4, sent_at=UNCONFIRMED_AT)], []),
    "unconfirmed is not a success": ([sent(1, sent_at=UNCONFIRMED_AT), waiting(2 * DAY)], IDLE),
    "behind a dead letter": (
        [rejected(2 * DAY, status="FAILED", due_at=2 * DAY), waiting(2 * DAY, aggregate_id="0")],
        [("dead-letters", True)],
    ),
}


def replace_rows(shop, rows):
    table = shop.app.store.table
    with shop.engine.begin() as connection:
        connection.execute(sa.delete(table))
    for number, row in enumerate(rows):
        message = a_message(of=str(number))
        shop.app.store.store([message])
        now = shop.app.operations.database_time()
        times = {
            name: now - value * A_MINUTE
            for name, value in row.items()
            if name.endswith("_at") and isinstance(value, int)
        }
        change(shop.engine, table, table.c.message_id == message.message_id, **row | times)


def problems_of(operations, subscribers=()):
    problems = find_problems(operations.status(), subscribers, None)
    return [(problem.code, problem.fails_check) for problem in problems]


def test_an_outage_fails_the_check_and_comes_first_in_the_console(shop, cli):
    outbox = shop.app.store
    store_unsent(shop, "step")
    claimed = outbox.claim_pending(batch_size=1, lease=A_MINUTE)
    outbox.retry_later(failed(*claimed, error="<b>redis://u:secret@host is down", counted=False))
    shop.backdate(outbox.table, "created_at")
    visitor = visitor_of(shop.app)

    result = cli("status --json --database", shop.url)
    page = visitor.get("/")

    (problem,) = result.json["problems"]
    assert (problem["code"], problem["fails_check"]) == ("failing-sends", True)
    assert problem["problem"].endswith("<b>redis://u:***@host is down")
    assert result.json["subscribers"][0]["activity"] == "active"
    check = cli("status --check --database", shop.url)
    assert check.code == 1
    assert f"problem: {problem['problem']}" in check.out
    assert f"6 h 1 d {problem['problem']}" in text_of(page)
    assert "<b>" not in page.text
    assert "Failing" not in text_of(page)
    assert visitor.click(page, "The outbox cannot send.").is_success


@on_every_database
def test_only_an_outbox_that_is_stuck_fails_the_check(shop):
    for name, (rows, expected) in CASES.items():
        replace_rows(shop, rows)
        assert problems_of(shop.app.operations) == expected, name


@on_postgresql
def test_an_event_that_stays_unconfirmed_fails_the_check(shop):
    replace_rows(shop, [sent(6, sent_at=UNCONFIRMED_AT)])

    assert problems_of(shop.app.operations) == [("unconfirmed-events", True)]


def test_a_waiting_worker_shortens_the_limit_unless_a_relay_makes_progress(shop):
    outbox = shop.app.store
    store_unsent(shop, "other", "step")
    shop.backdate(outbox.table, "created_at")
    assert problems_of(shop.app.operations) == []
    assert problems_of(shop.app.operations, shop.app.subscribers.status()) == IDLE

    outbox.mark_sent(delivered(*outbox.claim_pending(batch_size=1, lease=A_MINUTE)))
    assert problems_of(shop.app.operations, shop.app.subscribers.status()) == []


@on_postgresql
def test_an_archived_success_counts_if_the_user_may_read_it(shop, database, new_engine):
    archive = outbox_archive_table(sa.MetaData())
    archive.create(database)
    replace_rows(shop, [rejected(6), sent(2)])
    with contextlib.closing(SqlAlchemyOutboxStore(shop.engine, archive=archive)) as store:
        assert store.purge(older_than=A_MINUTE, batch_size=10) == 1
        assert problems_of(OutboxOperations(store)) == []

    with user_with(database, "SELECT ON outbox_message") as url:
        engine = new_engine(url, poolclass=sa.NullPool)
        with contextlib.closing(SqlAlchemyOutboxStore(engine, archive=archive)) as store:
            assert problems_of(OutboxOperations(store)) == FAILING


def test_status_and_the_console_list_the_same_problems(shop, cli):
    shop.fail("a1")
    shop.ship.pause()
    miss_heartbeats(shop)
    replace_rows(shop, [waiting(2 * DAY)])
    visitor = visitor_of(shop.app)

    problems = cli("status --json --database", shop.url).json["problems"]
    page = visitor.get("/")

    codes = [problem["code"] for problem in problems]
    assert codes == ["idle-outbox", "dead-letters", "no-worker", "paused-subscribers"]
    for problem in problems:
        assert problem["problem"].partition("`")[0] in text_of(page)
    assert "excludes messages on a broker" in text_of(page)
    assert visitor.click(page, "1 subscriber").is_success


def test_status_shows_the_destination(app, database, cli):
    command = f"status --json --database {database.url}"
    assert cli(command).json["destination"] is None

    with app:
        assert cli(command).json["destination"] == "no-broker"
