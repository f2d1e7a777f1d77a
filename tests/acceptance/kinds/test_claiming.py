"""A claim locks only the rows that it takes, on every database."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of, outbox_dialect
from pragmatic_ddd_sqlalchemy.errors import is_conflict
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)

_LONGEST_RUN_SECONDS = 60.0


def _traffic(
    database: OutboxDatabase,
    *,
    writers: int,
    relays: int,
    commits: int,
    write: Callable[[OutboxDatabase, str], int],
) -> tuple[list[str], int]:
    """Run writers and relays; return the delivered ids and the number of stored events."""
    publisher = ScriptedPublisher()
    end = time.monotonic() + _LONGEST_RUN_SECONDS
    written = threading.Event()

    def write_all(writer: int) -> int:
        return sum(write(database, f"{writer}-{number}") for number in range(commits))

    def relay_all() -> None:
        relay = OutboxRelay(
            store=database.store(),
            publisher=publisher,
            config=OutboxRelayConfig(batch_size=20),
        )
        while time.monotonic() < end:
            was_written = written.is_set()
            if not relay.run_once().claimed and was_written:
                return

    with ThreadPoolExecutor(writers + relays) as pool:
        relaying = [pool.submit(relay_all) for _ in range(relays)]
        writing = [pool.submit(write_all, number) for number in range(writers)]
        stored = 0
        try:
            stored = sum(future.result() for future in writing)
        finally:
            written.set()
        for future in relaying:
            future.result()
    return publisher.delivered_ids(), stored


def _store_three(database: OutboxDatabase, name: str) -> int:
    database.store().store([a_message(of=f"{name}-{part}") for part in range(3)])
    return 3


def test_claims_and_inserts_do_not_deadlock(server: OutboxDatabase) -> None:
    conflicts: list[str] = []

    def note(context: sa.engine.ExceptionContext) -> None:
        if is_conflict(context.sqlalchemy_exception or context.original_exception):
            conflicts.append(str(context.original_exception))

    sa.event.listen(server.engine, "handle_error", note)

    delivered_ids, stored = _traffic(server, writers=4, relays=3, commits=100, write=_store_three)

    assert stored == 4 * 100 * 3
    assert len(delivered_ids) == len(set(delivered_ids)) == stored
    # Deadlocks are rare. Another test checks that they are retried.
    assert len(conflicts) <= stored / 100, conflicts[:3]


def test_read_then_write_transactions_get_no_database_locked_error(tmp_path: Path) -> None:
    with outbox_database(sqlite_engine(tmp_path)) as database:
        counter = sa.Table("counter", sa.MetaData(), sa.Column("value", sa.Integer))
        counter.create(database.engine)
        with database.engine.begin() as connection:
            connection.execute(counter.insert().values(value=0))

        def write(database: OutboxDatabase, name: str) -> int:
            with database.engine.begin() as connection:
                value = connection.execute(sa.select(counter.c.value)).scalar_one()
                connection.execute(counter.update().values(value=value + 1))
                database.store().store_in(connection, [a_message(of=name)])
            return 1

        delivered_ids, stored = _traffic(database, writers=4, relays=2, commits=60, write=write)

        with database.engine.connect() as connection:
            assert connection.execute(sa.select(counter.c.value)).scalar_one() == stored
    assert len(delivered_ids) == len(set(delivered_ids)) == stored == 240


def test_a_second_claimer_gets_other_rows_while_the_first_is_claiming(
    server: OutboxDatabase,
) -> None:
    store = server.store()
    store.store([a_message(of=str(number)) for number in range(50)])
    statement = outbox_dialect(server.table, server.engine.dialect).statements.lock_due
    read_committed = server.engine.execution_options(isolation_level="READ COMMITTED")
    with read_committed.connect() as connection:
        first = {row[0] for row in statement.execute(connection, {"limit": 5, "confirmed": ""})}

        second = {row.id for row in store.claim_pending(batch_size=5, lease=A_MINUTE)}

        connection.rollback()
    assert len(first) == len(second) == 5
    assert not first & second


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_relays_work_under_any_isolation_level_of_the_application(level: str) -> None:
    with outbox_database(postgresql_engine(level)) as database:
        delivered_ids, stored = _traffic(
            database, writers=2, relays=3, commits=80, write=_store_three
        )

        assert len(delivered_ids) == len(set(delivered_ids)) == stored == 480
        with database.engine.connect() as connection:
            show = sa.text("SHOW transaction_isolation")
            assert connection.execute(show).scalar_one() == level.lower()


@pytest.mark.parametrize(
    ("url", "is_mariadb", "version", "serves"),
    [
        ("postgresql+psycopg://", False, (11, 22), False),
        ("postgresql+psycopg://", False, (15, 8), True),
        ("mysql+pymysql://", False, (5, 7, 44), False),
        ("mysql+pymysql://", False, (8, 0, 18), False),
        ("mysql+pymysql://", False, (8, 0, 19), True),
        ("mysql+pymysql://", True, (10, 5, 27), False),
        ("mysql+pymysql://", True, (10, 6, 20), True),
        ("mariadb+pymysql://", True, (10, 5, 27), False),
        ("mariadb+pymysql://", True, (10, 11, 6), True),
        ("sqlite://", False, (3, 34, 1), False),
        ("sqlite://", False, (3, 35, 0), True),
    ],
)
def test_server_support_is_decided_by_version(
    url: str, *, is_mariadb: bool, version: tuple[int, ...], serves: bool
) -> None:
    dialect = sa.make_url(url).get_dialect()()
    dialect.server_version_info = version
    if "sql+" in url or "mariadb" in url:
        dialect.is_mariadb = is_mariadb  # type: ignore[attr-defined]  # known when connected

    assert backend_of(dialect).catalog.supports(dialect) is serves


@pytest.mark.service("mariadb")
@pytest.mark.parametrize("dialect", ["mysql", "mariadb"])
def test_the_mysql_and_mariadb_dialects_both_work_on_mariadb(dialect: str) -> None:
    with outbox_database(mariadb_engine(dialect=dialect)) as database:
        store = database.store()
        store.store([a_message(of=str(number)) for number in range(3)])
        claimed = store.claim_pending(batch_size=3, lease=A_MINUTE)
        assert store.mark_sent(delivered(*claimed)) == 3
        database.pass_time(A_MINUTE)

        assert store.purge(older_than=A_MINUTE, batch_size=2) == 2


def test_a_database_error_is_raised_instead_of_returning_an_empty_batch(
    database: OutboxDatabase,
) -> None:
    store = database.store()
    store.store([a_message()])
    database.table.drop(database.engine)
    try:
        with pytest.raises(OutboxStoreError):
            store.claim_pending(batch_size=1, lease=A_MINUTE)
        with pytest.raises(OutboxStoreError):
            store.purge(older_than=A_MINUTE)
        with pytest.raises(OutboxStoreError):
            store.backlog()
    finally:
        database.table.create(database.engine)
