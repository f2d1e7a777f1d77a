"""The values that keep state in other columns are listed in docs/reference/stored-formats.md.

If a test fails, restore the value. Stored rows contain it.
"""

import datetime as dt
import os
import re
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.config import RetryLater
from pragmatic_ddd.application.events import SubscribersFailedError
from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd.application.inbox.namespaces import stored_name
from pragmatic_ddd.application.inbox.watermark import SkippedRange
from pragmatic_ddd.application.outbox.destination.identity import NO_BROKER, Destination
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd.ports import EventPlace
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_app.display import without_preamble
from pragmatic_ddd_sqlalchemy import (
    create_sqlite_engine,
    durable_tables,
    tables,
    watermark_table,
)
from pragmatic_ddd_sqlalchemy.deliveries import deduplication, fairness, superseding
from pragmatic_ddd_sqlalchemy.durable import claim_tokens
from pragmatic_ddd_sqlalchemy.durable.rows import EARLY_EVENT
from pragmatic_ddd_sqlalchemy.operations.moving.names import SubscriberKey
from pragmatic_ddd_sqlalchemy.operations.moving.records import MoveRecords
from pragmatic_ddd_sqlalchemy.sagas.handler import EARLY_HEADER
from pragmatic_ddd_sqlalchemy.statements.watermark_sql import WatermarkSql
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow
from pragmatic_ddd_sqlalchemy.timers import firing, scheduled_jobs, timeout_holds

METADATA = sa.MetaData()
OUTBOX = tables.outbox_table(METADATA)
WATERMARK = watermark_table(METADATA)
DURABLE = durable_tables(METADATA)


@pytest.fixture
def engine(tmp_path):
    engine = create_sqlite_engine(tmp_path / "state.db")
    METADATA.create_all(engine)
    yield engine
    engine.dispose()


def stored(engine, table, columns):
    with engine.connect() as connection:
        return sorted(map(tuple, connection.execute(sa.select(*table.c[*columns.split()]))))


@pytest.mark.parametrize(
    ("value", "literal"),
    [
        (tables.UNCONFIRMED_AT, dt.datetime(9999, 1, 1, tzinfo=dt.UTC)),
        (tables.CDC_RECEIPT, "cdc"),
        (tables.ERASED, '"(erased)"'),
        (TICK_AGGREGATE_TYPE, "pragmatic-ddd.recurring"),
        (stored_name("billing", "ship"), "namespace:billing:ship"),
        (scheduled_jobs.JOB_TIMER, "job"),
        (timeout_holds.HELD_PREFIX, "waits for event "),
        (EARLY_HEADER, "saga-early-event"),
        (firing.TIMER_HEADER, "saga-timer"),
        (EARLY_EVENT, "pragmatic-ddd.early-event"),
        (deduplication.ORIGINAL_ID_HEADER, "original-event-id"),
        (str(deduplication._DERIVED_ID_NAMESPACE), "5d0c1f0e-7a43-4b6e-9c55-2f1de8a6b7c4"),
        (claim_tokens.SHUTDOWN_TOKEN, "shutdown"),
        (fairness.LINE_START, dt.datetime(1990, 1, 1, tzinfo=dt.UTC)),
        (fairness.LINE_END, dt.datetime(2000, 1, 1, tzinfo=dt.UTC)),
    ],
    ids=str,
)
def test_a_fixed_value_keeps_its_spelling(value, literal):
    assert value == literal


def test_a_skipped_range(engine):
    aggregate = {"subscriber": "ship", "aggregate_type": "order", "aggregate_id": "7"}
    after = EventPlace(epoch=1, version=2, index=3)
    through = EventPlace(epoch=1, version=5, index=0)
    with engine.begin() as connection:
        WatermarkSql(WATERMARK).add_skipped(connection, aggregate, [SkippedRange(after, through)])

    digest = "f79693d99db56a6c95117fd2d1bd46586006c4730dd0cd7cdccb6cc813a4d342"
    columns = "subscriber aggregate_type aggregate_id epoch aggregate_version event_index"
    assert stored(engine, WATERMARK, columns) == [
        ("ship", f"skipped range {digest}", "1.2.3", 1, 5, 0)
    ]


def test_the_record_of_a_destination(engine):
    with engine.begin() as connection:
        DestinationRow(OUTBOX).insert(connection, Destination(NO_BROKER, "shop"))

    table = tables.outbox_destination_table(METADATA)
    assert stored(engine, table, "outbox destination consumer_group") == [
        ("outbox_message", "no-broker", "shop")
    ]


def test_the_record_of_a_moved_subscriber(engine):
    move = {SubscriberKey("shop", "ship"): SubscriberKey("depot", "dispatch")}
    with engine.begin() as connection:
        MoveRecords(connection, DURABLE).write(move)

    assert stored(engine, DURABLE.timers, "outbox message_id event_type") == [
        ("(moved subscriber)", "(moved subscriber)", "(moved subscriber)")
    ]
    assert stored(engine, DURABLE.timers, "owner_key name aggregate_type aggregate_id fire_at") == [
        ("5de9eba7ffa294e58192a90713d795cb", "ship", "depot", "dispatch", None)
    ]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (None, "latest_only: superseded by event e-2"),
        ("OSError: a; b", "latest_only: superseded by event e-2; OSError: a; b"),
    ],
)
def test_the_note_of_a_superseded_delivery(error, text):
    skipped = SimpleNamespace(row={"last_error": error})
    successor = SimpleNamespace(row={"message_id": "e-2"})

    assert superseding._reason(skipped, successor) == text
    assert superseding.successor_id(text) == "e-2"
    assert superseding.own_error(text) == (error or "")


def test_the_error_of_a_postponed_delivery():
    assert error_line(RetryLater(dt.timedelta(seconds=5))).startswith("RetryLater: ")


def test_a_claim_token_is_written():
    token = claim_tokens.new_claim_token(dt.datetime(2026, 1, 1, tzinfo=dt.UTC))

    assert re.fullmatch(rf"[\w-]{{8}}/6955b900/[\w.*-]+:{os.getpid()}", token)
    assert claim_tokens.revoked_token(token, 3) == f"3!{token}"


def test_a_claim_token_is_read():
    token = "3!Ab-d_fGh/6955b900/worker-1:42"

    assert claim_tokens.stopping_token(token) == f"shutdown-{token}"
    assert claim_tokens.holder_of(token) == ("worker-1:42", dt.datetime(2026, 1, 1, tzinfo=dt.UTC))
    assert claim_tokens.revoked_index(token) == 3
    assert claim_tokens.original_token(token) == "Ab-d_fGh/6955b900/worker-1:42"


def test_the_beginning_of_an_error_in_process():
    error = EventPublishError("e-1", "in-process", "mail: failed")
    text = "EventPublishError: event e-1 was not delivered in-process: mail: failed"

    assert error_line(error) == text
    assert without_preamble(text) == "mail: failed"


def test_the_beginning_of_an_error_behind_a_broker():
    failure = SimpleNamespace(subscriber=SimpleNamespace(code="mail"), error=OSError("full"))
    error = SubscribersFailedError("order.paid", "e-1", [failure])
    text = "event order.paid e-1 failed in subscriber mail: OSError: full"

    assert str(error) == text
    assert without_preamble(f"SubscribersFailedError: {text}") == "mail: OSError: full"
