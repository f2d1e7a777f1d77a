"""Throughput and latency over time, and dead letters by error, on every database."""

import datetime as dt
import random

import attrs
import pytest

from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy.operations import (
    DeadLetterSummary,
    MessageFilter,
    activity,
    group_by_error,
)
from pragmatic_ddd_sqlalchemy.rows import row_of
from tests.adapters.sqlalchemy.operations.test_outbox_operations import (
    fail,
    operations,
    outbox,
    send,
)
from tests.support.sqlalchemy.outboxes import lasting_outbox

__all__ = ["lasting_outbox", "operations", "outbox"]

SECOND = dt.timedelta(seconds=1)


def insert_ended(operations, *rows, status="SENT"):
    """Insert rows, given as their id, the seconds since they ended, and their latency."""
    store, now = operations.store, operations.database_time()
    if store.engine.dialect.name != "postgresql":
        now = now.replace(tzinfo=None)
    common = row_of(a_message()) | {"status": status, "attempts": 0, "failures": 0, "due_at": now}
    values = [
        common
        | {"id": row_id, "message_id": f"m{row_id}", "sent_at": now - age * SECOND}
        | {"created_at": now - (age + latency) * SECOND}
        for row_id, age, latency in rows
    ]
    with store.engine.begin() as connection:
        connection.execute(store.table.insert(), values)


def test_activity_counts_sent_messages_and_their_latency_per_interval(operations):
    insert_ended(operations, *((-row, 2500, row) for row in range(1, 101)), (-200, 4000, 1))
    insert_ended(operations, (-300, 1500, 1), status="SKIPPED")
    send(operations.store, "a-1")
    fail(operations.store, "b-1")

    old, empty, recent = operations.activity(3000 * SECOND, intervals=3)

    assert (old.sent, old.sampled, old.is_estimate, old.sent_per_second) == (100, 100, False, 0.1)
    assert (old.median_latency, old.p95_latency) == (50 * SECOND, 95 * SECOND)
    assert (empty.start, empty.sent, empty.median_latency) == (old.end, 0, None)
    assert recent.sent == 1
    assert abs(recent.end - operations.database_time()) < 30 * SECOND


def test_a_busy_interval_is_sampled_and_a_very_busy_one_is_estimated(operations):
    counted = [(-row, 1500, 2) for row in range(1, 301)]
    # Ids in steps of three, and a replayed old row at the end.
    estimated = [(-20_000 + 3 * row, 500 - row / 10, 1) for row in range(2600)]
    insert_ended(operations, *counted, *estimated, (-900_000, 100, 5000))

    busy, very_busy = operations.activity(2000 * SECOND, intervals=2)

    assert (busy.sent, busy.sampled, busy.is_estimate) == (300, 200, False)
    assert (very_busy.sampled, very_busy.is_estimate) == (200, True)
    assert very_busy.sent == pytest.approx(2601, abs=5)
    assert very_busy.p95_latency == SECOND


def test_replays_and_gaps_in_the_ids_do_not_distort_the_throughput(operations, monkeypatch):
    monkeypatch.setattr(activity, "_MAX_COUNTED_ROWS", 250)
    replayed, live = range(-900_000, -899_850), range(-300, -100)
    with_gaps = sorted(random.Random(1).sample(range(-9000, -8000), 450))
    for age, ids in (
        (2500, [*replayed, *live]),
        (1500, [row - 1000 for row in (*live, *replayed)]),
        (500, with_gaps),
    ):
        insert_ended(operations, *((row, age - turn / 10, 1) for turn, row in enumerate(ids)))

    replay_first, replay_last, gaps = operations.activity(3000 * SECOND, intervals=3)

    assert (replay_first.sent, replay_last.sent, replay_last.is_estimate) == (350, 350, False)
    assert (gaps.sent, gaps.is_estimate) == (pytest.approx(450, rel=0.2), True)


def test_dead_letters_are_listed_oldest_first(operations):
    send(operations.store, "a-0")
    fail(operations.store, "b-1", "a-1", error="no shelf")
    fail(operations.store, "c-1", error="too large")

    first, second = operations.dead_letters(limit=2)

    assert (first.id, first.aggregate_id, first.error, second.id) == ("b-1", "b", "no shelf", "a-1")
    assert first.at == operations.store.find("b-1").created_at
    assert [letter.id for letter in operations.dead_letters(MessageFilter(error="LARGE"))] == [
        "c-1"
    ]
    assert operations.dead_letters(MessageFilter(statuses=[OutboxStatus.SENT])) == []
    with pytest.raises(ValueError, match="window must be from one second per interval"):
        operations.activity(SECOND)


def test_errors_that_differ_only_in_ids_and_numbers_form_one_group():
    letter = DeadLetterSummary(
        id="1",
        message_id="m",
        event_type="e",
        aggregate_type="t",
        aggregate_id="a",
        error="",
        at=None,
    )
    errors = [
        ("a", "S3Error: a bucket is missing"),
        ("a", "Ec2Error: a bucket is missing"),
        ("order-7", "order-7 owes 12.50 at 10.0.0.1:80"),
        ("teapot", "teapot owes -3 at 0195f3a2-7c1e-7abc-8def-aaaaaaaaaaaa"),
        ("ann@example.com", "ann@example.com owes 1,000 at 2026-03-14T15:09:26Z"),
    ]

    groups = group_by_error(attrs.evolve(letter, aggregate_id=a, error=e) for a, e in errors)

    assert [(group.pattern, len(group.letters)) for group in groups] == [
        ("* owes * at *", 3),
        ("S3Error: a bucket is missing", 1),
        ("Ec2Error: a bucket is missing", 1),
    ]
