"""The watermark inbox: statement counts and unusual events."""

from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest

from pragmatic_ddd.errors import OutboxStoreError, UnplacedEventError
from pragmatic_ddd.ports import Arrival, Handling
from pragmatic_ddd.testing.inbox import a_place, an_arrival
from pragmatic_ddd_sqlalchemy import watermark_ddl
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from tests.support.databases import sqlite_engine
from tests.support.inboxes import InboxDatabase, inbox_database
from tests.support.sqlalchemy.databases import EVERY_DATABASE
from tests.support.sqlalchemy.outboxes import engine_of
from tests.support.sqlalchemy.statements import statements_of


@pytest.fixture(params=EVERY_DATABASE)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[InboxDatabase]:
    with inbox_database(engine_of(request.param, tmp_path)) as database:
        yield database


@pytest.fixture
def sqlite(tmp_path: Path) -> Iterator[InboxDatabase]:
    with inbox_database(sqlite_engine(tmp_path)) as database:
        yield database


def _do_nothing(_: object) -> None: ...


def _statements(database: InboxDatabase, arrival: Arrival) -> int:
    with statements_of(database.engine) as statements:
        database.watermark_inbox().handle(arrival, _do_nothing)
    return len([sql for sql in statements if not sql.startswith("BEGIN")])


def test_an_event_in_order_takes_one_statement(database: InboxDatabase) -> None:
    _statements(database, an_arrival(1))

    assert _statements(database, an_arrival(2, previous=a_place(1))) == 1


def test_an_event_without_a_known_predecessor_takes_one_or_two_statements(
    database: InboxDatabase,
) -> None:
    most = 2 if database.engine.dialect.name == "mysql" else 1

    assert _statements(database, an_arrival(of="warm")) >= most  # a connection says more at first
    assert _statements(database, an_arrival(1)) == most
    assert _statements(database, an_arrival(2, previous=None)) == most


def test_a_duplicate_takes_two_more_statements(database: InboxDatabase) -> None:
    for arrival in (an_arrival(1), an_arrival(2, previous=a_place(1))):
        _statements(database, arrival)

    assert _statements(database, arrival) == 3


def test_a_skipped_range_takes_a_row_until_it_is_redriven(database: InboxDatabase) -> None:
    inbox = database.watermark_inbox()
    inbox.handle(an_arrival(2, previous=a_place(1)), _do_nothing, past_gap=True)
    assert database.count(database.watermarks) == 2

    inbox.handle(attrs.evolve(an_arrival(1), redriven=True), _do_nothing)
    inbox.handle(an_arrival(3, previous=None), _do_nothing)
    assert database.count(database.watermarks) == 1


def test_there_is_one_row_for_each_aggregate(database: InboxDatabase) -> None:
    inbox = database.watermark_inbox()
    for of in ("1", "2"):
        inbox.handle(an_arrival(of=of), _do_nothing)
        for version in range(2, 6):
            inbox.handle(an_arrival(version, of=of, previous=a_place(version - 1)), _do_nothing)

    assert database.count(database.watermarks) == 2


def test_events_without_a_position_use_the_fallback_inbox(database: InboxDatabase) -> None:
    inbox = database.watermark_inbox(unplaced=database.message_inbox())
    recorded = attrs.evolve(an_arrival(), place=None, previous=None, unplaced_because="recorded")

    answers = [inbox.handle(recorded, _do_nothing) for _ in range(2)]

    assert answers == [Handling.HANDLED, Handling.REPEATED]
    assert database.count(database.messages) == 1
    assert database.count(database.watermarks) == 0


def test_events_without_a_position_are_rejected_before_a_transaction_begins(
    sqlite: InboxDatabase,
) -> None:
    recorded = attrs.evolve(an_arrival(), place=None, unplaced_because="recorded")

    with (
        statements_of(sqlite.engine) as statements,
        pytest.raises(UnplacedEventError, match="recorded"),
    ):
        sqlite.watermark_inbox().handle(recorded, _do_nothing)

    assert statements == []


@pytest.mark.parametrize(
    "arrival",
    [
        an_arrival(subscriber="a "),
        an_arrival(of="a" * 201),
        an_arrival(aggregate_type=""),
    ],
)
def test_a_key_that_a_database_would_alter_is_rejected(
    sqlite: InboxDatabase, arrival: Arrival
) -> None:
    with pytest.raises(RefusedByDatabaseError):
        sqlite.watermark_inbox().handle(arrival, _do_nothing)


def test_maximum_keys_and_positions_are_stored(database: InboxDatabase) -> None:
    arrival = an_arrival(
        2**63 - 1,
        index=2**31 - 1,
        epoch=2**31 - 1,
        of="ü" * 200,
        subscriber="ß" * 200,
        aggregate_type="a" * 200,
        previous=None,
    )
    inbox = database.watermark_inbox()

    assert inbox.handle(arrival, _do_nothing) is Handling.HANDLED
    assert inbox.handle(arrival, _do_nothing) is Handling.REPEATED


@pytest.mark.parametrize("dialect", ["postgresql", "mysql", "mariadb", "sqlite"])
def test_the_ddl_creates_the_table(dialect: str) -> None:
    [table] = watermark_ddl(dialect)

    assert table.startswith("CREATE TABLE inbox_watermark")
    assert "PRIMARY KEY (subscriber, aggregate_type, aggregate_id)" in table


def test_the_error_for_a_missing_table_names_its_ddl_function(database: InboxDatabase) -> None:
    database.watermarks.drop(database.engine)
    with pytest.raises(OutboxStoreError, match=r"create it with the statements from watermark_ddl"):
        database.watermark_inbox().handle(an_arrival(), _do_nothing)

    database.messages.drop(database.engine)
    with pytest.raises(OutboxStoreError, match=r"create it with the statements from inbox_ddl"):
        database.message_inbox().handle(an_arrival(), _do_nothing)
