"""Searching jobs and events by their fields."""

import json
import uuid

import pytest

from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_sqlalchemy.operations import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs import search
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import FieldFilter, parse_fields
from pragmatic_ddd_sqlalchemy.tables import ERASED
from tests.adapters.sqlalchemy.operations.jobs.receipts import SendReceipt
from tests.support.durable.service import HOUR, change, on_every_database

AWKWARD = 'Zoë "100%_" \\ <b>\x1b'


def found_ids(jobs, fields, **options):
    return [view.message_id for view in jobs.search(fields, **options).jobs]


@on_every_database
def test_a_field_finds_its_jobs_at_every_stage_and_no_others(receipts, database, monkeypatch):
    monkeypatch.setattr(search, "_WINDOW_ROWS", 2)
    outbox = receipts.app.store.table
    purged = receipts.enqueue(SendReceipt(order_id=-47, details={"to": ["ann", AWKWARD]}))
    failed = receipts.enqueue(SendReceipt(order_id=-47))
    receipts.enqueue(SendReceipt(order_id=-471), SendReceipt(order_id=47))
    receipts.work()
    with database.begin() as connection:
        connection.execute(outbox.delete().where(outbox.c.message_id == purged))
    waiting = receipts.enqueue(SendReceipt(order_id=-47, details={"to": [AWKWARD]}))
    receipts.enqueue(SendReceipt(order_id=-47), after=HOUR)
    (timer,) = receipts.app.timers.search().entries
    jobs = receipts.jobs

    page = jobs.search({"order_id": -47})
    assert {view.message_id for view in page.jobs} == {timer.id, waiting, failed, purged}
    assert (page.next_after, page.stopped_early, page.unreadable) == (None, False, 0)
    assert set(found_ids(jobs, {"order_id": "-47", "details.to": AWKWARD})) == {waiting, purged}
    assert len(found_ids(jobs, {"order_id": 47})) == 1
    assert found_ids(jobs, {"details.to": "Ann"}) == []
    assert found_ids(jobs, {"order_id": -47}, where=MessageFilter(event_type="other")) == []

    one_by_one = []
    page = jobs.search({"order_id": -47}, limit=1)
    while page.jobs:
        one_by_one += [view.message_id for view in page.jobs]
        page = jobs.search({"order_id": -47}, limit=1, after=page.next_after)
    assert one_by_one == [timer.id, waiting, failed, purged]


@pytest.mark.parametrize(
    "limits",
    [{"MAX_ROWS": 4, "_WINDOW_ROWS": 2}, {"MAX_CANDIDATES": 4, "_CANDIDATES_PER_FETCH": 2}],
    ids=["rows", "candidates"],
)
def test_a_search_stops_at_its_limit_and_continues(receipts, monkeypatch, limits):
    for name, value in limits.items():
        monkeypatch.setattr(search, name, value)
    wanted = receipts.enqueue(
        *(SendReceipt(order_id=number) for number in (1, *range(101, 161, 10)))
    )

    first = receipts.jobs.search({"order_id": 1})
    second = receipts.jobs.search({"order_id": 1}, after=first.next_after)

    assert (first.jobs, first.stopped_early) == ((), True)
    assert [view.message_id for view in second.jobs] == [wanted]
    assert (second.stopped_early, second.next_after) == (False, None)


@pytest.mark.parametrize(
    ("payload", "unreadable"),
    [
        ('{"$fernet": "gAAAA"}', 1),
        ('{"key": "1", "nonce": "2", "data": "3"}', 1),
        ("not JSON", 1),
        ("[" * 100_000, 1),
        (ERASED, 0),
    ],
    ids=["encrypted", "with a nonce", "invalid", "deep", "erased"],
)
def test_unreadable_payloads_are_counted(receipts, database, payload, unreadable):
    job_id = receipts.enqueue(SendReceipt(order_id=1))
    change(database, receipts.app.store.table, payload=payload)

    page = receipts.jobs.search({"order_id": 1})

    assert (page.jobs, page.unreadable) == ((), unreadable)
    assert receipts.jobs.find(job_id).fields is None


@pytest.mark.parametrize("indent", [None, 2, "\t"])
@pytest.mark.parametrize("value", [7, "7", [7], [1, 7, 1]], ids=repr)
def test_a_number_is_found_however_the_json_is_laid_out(receipts, database, value, indent):
    job_id = receipts.enqueue(SendReceipt(order_id=1))
    payload = json.dumps({"event_id": job_id, "order_id": value}, indent=indent)
    change(database, receipts.app.store.table, payload=payload)

    assert found_ids(receipts.jobs, {"order_id": 7}) == [job_id]


def test_a_number_with_an_exponent_is_found_as_lists_show_it(receipts, database):
    job_id = receipts.enqueue(SendReceipt(order_id=1))
    change(database, receipts.app.store.table, payload='{"event_id":"x","rate":1e-7}')

    assert receipts.jobs.find(job_id).summary == "rate=1e-07"
    assert found_ids(receipts.jobs, {"rate": "1e-07"}) == [job_id]


def test_longer_numbers_do_not_use_up_the_limit(receipts, monkeypatch):
    monkeypatch.setattr(search, "MAX_CANDIDATES", 2)
    monkeypatch.setattr(search, "_CANDIDATES_PER_FETCH", 2)
    wanted = receipts.enqueue(*(SendReceipt(order_id=number) for number in (7, 17, 27, 71, 72)))

    assert found_ids(receipts.jobs, {"order_id": 7}) == [wanted]


def test_values_are_compared_as_text():
    key = uuid.uuid4()
    document = {"id": str(key), "paid": True, "note": None, "lines": [{"price": 1.5}]}

    assert FieldFilter.of({"id": key, "paid": True, "note": None}).matches(document)
    assert FieldFilter.of(parse_fields(["paid=true", " lines.price = 1.5"])).matches(document)
    assert not FieldFilter.of({"paid": 1}).matches(document)
    assert not FieldFilter.of({"missing": None}).matches(document)


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"fields": {}}, "1 to 10 fields"),
        ({"fields": {"id": "x" * 1000}}, "1000 characters"),
        ({"fields": {"id": ["x"]}}, "expected text"),
        ({"after": "outbox:x"}, "next_after"),
        ({"where": MessageFilter(statuses=[OutboxStatus.FAILED])}, "narrowed only by"),
    ],
)
def test_an_invalid_search_is_rejected(receipts, arguments, problem):
    with pytest.raises((TypeError, ValueError), match=problem):
        receipts.jobs.search(**{"fields": {"order_id": 1}} | arguments)
