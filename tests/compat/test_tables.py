"""A program that is wired by hand continues from every release, with one new table."""

import datetime as dt

import pytest

from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd_sqlalchemy import outbox_destination_table, validate_schema
from tests.compat.application import OUTBOX, Application
from tests.compat.database import restored
from tests.compat.sample import HEADERS, RELEASES, billed, released
from tests.support.databases import EVERY_DATABASE


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.fixture(params=EVERY_DATABASE)
def application(request, release):
    snapshot = released(release, request.param)
    with restored(request.param, snapshot["ddl"], snapshot["rows"]) as url:
        application = Application(url)
        outbox_destination_table(OUTBOX.metadata).create(application.engine, checkfirst=True)
        yield application


def test_released_rows_are_delivered_once_and_in_order(application):
    validate_schema(application.engine, OUTBOX)

    assert application.store.replay(["failed-1"]) == 1
    application.bill("sent", 2)
    application.relay()

    # "claimed-1" is sent again, and both inboxes have a released record of it.
    expected = [("failed", 1), ("failed", 2), ("pending", 1), ("retried", 1), ("sent", 2)]
    assert "claimed-1" in [event.event_id for event in application.events.published]
    for subscriber in ("by-id", "by-watermark"):
        events = sorted(application.handled[subscriber], key=lambda event: event.aggregate_id)
        assert events == [billed(of, version).placed_at(version, 0) for of, version in expected]
        assert [origin_of(event).headers for event in events] == [
            {**HEADERS, "previousplace": f"{version - 1}.0"} for _, version in expected
        ]


def test_a_released_dead_letter_still_blocks_its_aggregate(application):
    claimed = application.store.claim_pending(batch_size=10, lease=dt.timedelta(minutes=5))
    claimed = [
        *claimed,
        *application.store.claim_pending(batch_size=10, lease=dt.timedelta(minutes=5)),
    ]

    assert {row.message.message_id for row in claimed} == {"claimed-1", "pending-1", "retried-1"}


def test_ids_continue_after_the_released_segment(application):
    assert application.next_id() == 51
