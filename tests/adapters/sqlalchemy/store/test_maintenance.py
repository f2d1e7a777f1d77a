"""Concurrent postponement and waking: no row stays postponed after its dead letter is resolved."""

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait

import pytest
import sqlalchemy as sa

from pragmatic_ddd.testing.messages import A_MINUTE, a_message, failed, message_ids
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import Statements
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
)
from tests.support.sqlalchemy.statements import once_after

_A_MOMENT_SECONDS = 1.0
_DEADLINE_SECONDS = 30.0

Revive = Callable[[SqlAlchemyOutboxStore], int]
REVIVALS = [
    pytest.param(lambda store: store.skip(["head"], by="me", reason="sent by hand"), id="skip"),
    pytest.param(lambda store: store.replay(["head"]), id="replay"),
]


@pytest.fixture(
    params=[
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
        pytest.param("mariadb", marks=pytest.mark.service("mariadb")),
    ]
)
def database(request: pytest.FixtureRequest) -> Iterator[OutboxDatabase]:
    engines: dict[str, Callable[[], sa.Engine]] = {
        "postgresql": postgresql_engine,
        "mariadb": mariadb_engine,
    }
    with outbox_database(engines[request.param]()) as database:
        yield database


@pytest.fixture
def others() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as pool:
        yield pool


def _sql(database: OutboxDatabase) -> Statements[Sql]:
    return outbox_dialect(database.table, database.engine.dialect).statements


def _with_a_dead_head(database: OutboxDatabase) -> SqlAlchemyOutboxStore:
    store = database.store()
    store.store([a_message("head")])
    store.mark_failed(failed(*store.claim_pending(batch_size=1, lease=A_MINUTE)))
    store.store([a_message("newcomer")])
    return store


def _sendable(store: SqlAlchemyOutboxStore) -> list[str]:
    return message_ids(store.claim_pending(batch_size=9, lease=A_MINUTE))


@pytest.mark.parametrize("revive", REVIVALS)
def test_a_new_row_is_not_postponed_once_its_dead_letter_is_resolved(
    database: OutboxDatabase, others: ThreadPoolExecutor, revive: Revive
) -> None:
    store = _with_a_dead_head(database)
    gone: list[int] = []
    once_after(
        database.engine,
        _sql(database).lock_blocked,
        lambda: gone.append(others.submit(revive, store).result(_DEADLINE_SECONDS)),
    )

    store.reschedule()

    assert gone == [1]
    assert "newcomer" in _sendable(store)


@pytest.mark.parametrize("revive", REVIVALS)
def test_a_row_being_postponed_is_woken_when_its_dead_letter_is_resolved(
    database: OutboxDatabase, others: ThreadPoolExecutor, revive: Revive
) -> None:
    store = _with_a_dead_head(database)
    going: list[Future[int]] = []

    def let_it_begin() -> None:
        going.append(others.submit(revive, store))
        # It must wait for the postponement to commit. If it does not, it finishes within this time.
        wait(going, _A_MOMENT_SECONDS)

    once_after(database.engine, _sql(database).postpone, let_it_begin)

    store.reschedule()

    assert [future.result(_DEADLINE_SECONDS) for future in going] == [1]
    assert "newcomer" in _sendable(store)


@pytest.mark.parametrize("revive", REVIVALS)
def test_a_briefly_locked_row_is_woken_when_its_dead_letter_is_resolved(
    database: OutboxDatabase, others: ThreadPoolExecutor, revive: Revive
) -> None:
    store = _with_a_dead_head(database)
    assert store.reschedule() == 1
    newcomer = sa.select(database.table.c.id).where(database.table.c.message_id == "newcomer")

    with database.engine.connect() as connection:
        connection.execute(newcomer.with_for_update())
        once_after(database.engine, _sql(database).lock_postponed, connection.rollback)

        assert others.submit(revive, store).result(_DEADLINE_SECONDS) == 1
        assert not connection.in_transaction()

    assert "newcomer" in _sendable(store)


def test_a_row_that_stays_locked_when_its_dead_letter_is_resolved_is_logged(
    database: OutboxDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    store = _with_a_dead_head(database)
    assert store.reschedule() == 1
    newcomer = sa.select(database.table.c.id).where(database.table.c.message_id == "newcomer")

    with database.engine.begin() as connection, caplog.at_level(logging.WARNING):
        connection.execute(newcomer.with_for_update())
        assert store.replay(["head"]) == 1

    assert "may be sent up to an hour late: they are locked" in caplog.text
