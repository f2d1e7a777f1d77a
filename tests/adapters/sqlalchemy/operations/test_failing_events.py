"""An event that keeps failing is reported after 30 minutes, and an operator can retry it now."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd.testing.messages import A_MINUTE, failed
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from pragmatic_ddd_sqlalchemy.operations import MessageFilter
from tests.adapters.cli.test_status_missing_worker import store_unsent
from tests.adapters.sqlalchemy.operations.shop import DEAD, GROUP, RETRY
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import HOUR, TABLES, change, on_every_database, rows
from tests.support.durable.store_steps import claim, events

POSTPONED = attrs.evolve(RETRY, error="RetryLater: the handler asked", counted=False)


def failing_age(shop):
    (status,) = shop.app.subscribers.status()
    return status.oldest_failing_age


def retry_now(shop, result):
    assert shop.ship.replay(shop.ship.dead_letter_ids(include_retrying=True)) == 1
    (queue,) = claim(shop.store)
    queue.result = result
    shop.store.release([queue])


def problem_codes(shop, cli):
    return [
        problem["code"] for problem in cli("status --json --database", shop.url).json["problems"]
    ]


@on_every_database
def test_the_time_runs_from_the_first_failure_until_a_postponement_or_a_dead_letter(shop):
    shop.fail("a1", RETRY)
    shop.backdate(TABLES.deliveries, "status_at")
    assert failing_age(shop) < A_MINUTE, "the wait before the first attempt does not count"

    for last_result in (POSTPONED, DEAD):
        shop.backdate(TABLES.deliveries, "failing_since")
        retry_now(shop, RETRY)
        assert failing_age(shop) > HOUR - A_MINUTE

        retry_now(shop, last_result)
        assert not failing_age(shop)

        retry_now(shop, RETRY)
        assert failing_age(shop) < A_MINUTE


def test_the_check_fails_once_an_event_has_been_failing_for_30_minutes(shop, cli):
    shop.fail("a1", RETRY)
    assert cli("status --check --database", shop.url).code == 0

    shop.backdate(TABLES.deliveries, "failing_since")

    assert cli("status --check --database", shop.url).code == 1
    assert problem_codes(shop, cli) == ["failing-events"]


def test_the_check_fails_while_a_timed_out_call_blocks_a_replayed_event(shop, cli):
    shop.store.store(events("a1"))
    (queue,) = claim(shop.store)
    queue.result = DEAD
    queue.keeps_claim = True
    shop.store.release([queue])
    assert shop.ship.replay(["a1"]) == 1
    assert problem_codes(shop, cli) == [], "the call may be about to return"

    old_token = new_claim_token(dt.datetime.now(dt.UTC) - HOUR)
    change(shop.engine, TABLES.queues, claim_token=old_token)
    shop.backdate(TABLES.deliveries, "status_at")

    assert cli("status --check --database", shop.url).code == 1
    assert problem_codes(shop, cli) == ["timed-out-calls"]
    page = visitor_of(shop.app).get(f"/subscriber?subscriber=ship&consumer_group={GROUP}")
    assert "restart its process" in text_of(page)
    assert "A timed-out call is still running" in text_of(page)

    shop.backdate(TABLES.queues, "due_at")  # its process has ended
    assert "timed-out-calls" not in problem_codes(shop, cli)


def fail_a_send(shop):
    """Return the ids of a message that waits for a retry, and of one that was never tried."""
    outbox = shop.app.store
    store_unsent(shop, "step", "step")
    claimed = outbox.claim_pending(batch_size=1, lease=A_MINUTE)
    outbox.retry_later([attrs.evolve(attempt, retry_in=HOUR) for attempt in failed(*claimed)])
    return [
        row[0] for row in rows(shop.engine, "SELECT message_id FROM outbox_message ORDER BY id")
    ]


def claimed_ids(shop):
    claimed = shop.app.store.claim_pending(batch_size=5, lease=A_MINUTE)
    return {row.message.message_id for row in claimed}


@on_every_database
def test_a_failing_send_is_replayed_only_on_request_and_keeps_its_attempts(shop):
    retrying, untried = fail_a_send(shop)
    operations = shop.app.operations

    assert operations.replay([retrying]) == 0
    assert operations.replay(MessageFilter(), retrying=True) == 1

    assert shop.app.store.find(retrying).attempts == 1
    assert claimed_ids(shop) == {retrying, untried}
    assert operations.replay([retrying], retrying=True) == 0, "a relay is sending it"
    assert operations.skip([retrying], by="me", reason="late", retrying=True) == 0


@pytest.mark.parametrize(
    ("command", "is_sent"),
    [("replay {}", True), ("replay --all --retrying --yes", True), ("skip {} --reason no", False)],
)
def test_the_command_line_replays_or_skips_a_failing_send(shop, cli, command, is_sent):
    retrying, untried = fail_a_send(shop)

    result = cli(f"{command.format(retrying)} --database", shop.url)

    assert (result.code, result.out.split()[1:]) == (0, ["1", "message"])
    assert claimed_ids(shop) == ({retrying, untried} if is_sent else {untried})
