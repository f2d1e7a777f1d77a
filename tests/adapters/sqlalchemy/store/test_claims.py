"""Claims: READ COMMITTED on any engine, the byte limit of a batch, and unreadable rows."""

import datetime as dt
import time
import tracemalloc
import types
from collections.abc import Callable, Iterator
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.ports import Delivered, FailedTry, OutboxStatus
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, message_ids
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.store import claims
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from tests.support import databases
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.support.sqlalchemy.outboxes import outbox
from tests.support.sqlalchemy.statements import once_after

__all__ = ["outbox"]

_ENGINES: dict[str, Callable[[str], sa.Engine]] = {
    "postgresql": postgresql_engine,
    "mariadb": mariadb_engine,
}


@pytest.fixture(
    params=[
        pytest.param((service, level), marks=pytest.mark.service(service), id=f"{service} {level}")
        for service in _ENGINES
        for level in ("REPEATABLE READ", "SERIALIZABLE")
    ]
)
def database(request: pytest.FixtureRequest) -> Iterator[OutboxDatabase]:
    service, level = request.param
    with outbox_database(_ENGINES[service](level)) as database:
        yield database


@pytest.fixture
def writer(database: OutboxDatabase) -> Iterator[sa.Connection]:
    """An application transaction that is still open when the claim starts."""
    engine = database.engine.execution_options(isolation_level="READ COMMITTED")
    with engine.connect() as connection:
        yield connection


def _by_id(store: SqlAlchemyOutboxStore, ids: list[int]) -> list[str]:
    return message_ids(store.claim(ids, lease=A_MINUTE))


def test_a_row_committed_during_a_claim_is_not_overtaken(
    database: OutboxDatabase, writer: sa.Connection
) -> None:
    store = database.store()
    store.store_in(writer, [a_message("older", version=None)])
    store.store([a_message("younger", version=None)])
    sql = outbox_dialect(database.table, database.engine.dialect).statements
    once_after(database.engine, sql.lock_due, writer.commit)

    claimed = store.claim_pending(batch_size=9, lease=A_MINUTE)

    assert message_ids(claimed) in ([], ["older", "younger"])
    assert "older" in message_ids(claimed + store.claim_pending(batch_size=9, lease=A_MINUTE))


def test_a_row_committed_during_a_claim_by_id_is_not_overtaken(
    database: OutboxDatabase, writer: sa.Connection
) -> None:
    store = database.store()
    (older,) = store.store_in(writer, [a_message("older", version=None)])
    (younger,) = store.store([a_message("younger", version=None)])
    sql = outbox_dialect(database.table, database.engine.dialect).statements
    once_after(database.engine, sql.lock_ids, writer.commit)

    assert _by_id(store, [younger.id]) == []
    assert _by_id(store, [older.id, younger.id]) == ["older", "younger"]


@pytest.fixture(params=databases.EVERY_DATABASE)
def store(request, tmp_path):
    make = getattr(databases, f"{request.param}_engine")
    with databases.outbox_database(
        make(tmp_path) if request.param == "sqlite" else make()
    ) as database:
        yield database.store()


def sized(size):
    return attrs.evolve(a_message(), payload=f'"{"é" * (size // 2 - 1)}"'.encode())


def relay_over(store):
    config = OutboxRelayConfig(batch_bytes=200_000)
    return OutboxRelay(store=store, publisher=ScriptedPublisher(), config=config)


def test_a_batch_ends_with_the_message_that_reaches_the_limit(store):
    messages = [sized(size) for size in (100_000, 10, 100_000, 300_000, 10)]
    store.store(messages)
    relay = relay_over(store)

    rounds = [relay.run_once() for _ in range(3)]

    assert [(result.sent, result.full) for result in rounds] == [(3, True), (1, True), (1, False)]
    assert relay.publisher.delivered == messages


def test_a_large_message_does_not_shorten_the_next_batch(store):
    store.store([sized(300_000), *(sized(10) for _ in range(9))])
    relay = relay_over(store)

    assert [relay.run_once().sent for _ in range(2)] == [1, 9]


def test_payloads_beyond_the_limit_are_not_loaded(store):
    store.store([sized(100_000) for _ in range(80)])
    relay = relay_over(store)

    tracemalloc.start()
    try:
        assert relay.run_once().sent == 2
        assert tracemalloc.get_traced_memory()[1] < 3_000_000
    finally:
        tracemalloc.stop()


_A_MINUTE = dt.timedelta(minutes=1)


def _spoil(outbox: OutboxDatabase, message_id: str, **columns: object) -> None:
    table = outbox.table
    with outbox.engine.begin() as connection:
        connection.execute(
            sa.update(table).where(table.c.message_id == message_id).values(**columns)
        )


def _send(store: SqlAlchemyOutboxStore) -> list[str]:
    claimed = store.claim_pending(batch_size=10, lease=_A_MINUTE)
    store.mark_sent([Delivered(claimed=row, receipt="") for row in claimed])
    return [row.message.message_id for row in claimed]


@pytest.mark.parametrize(
    "columns",
    [
        {"headers": "{"},
        {"headers": "[]"},
        {"headers": '{"a":1}'},
        {"headers": "[" * 100_000},
        {"payload": ""},
    ],
    ids=["cut off", "no object", "no text", "too deep", "empty"],
)
def test_a_row_that_cannot_be_read_blocks_its_aggregate_and_nothing_else(
    outbox: OutboxDatabase, columns: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    store = outbox.store()
    store.store([a_message(f"a{n}", of="a", version=n) for n in range(1, 4)])
    store.store([a_message("b1", of="b")])
    _spoil(outbox, "a2", **columns)

    assert _send(store) == ["a1", "b1"]
    assert _send(store) == []

    (dead,) = store.list_failed()
    assert dead.message.message_id == "a2"
    assert "cannot be read" in (dead.last_error or "")
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert store.backlog().processing == 0

    _spoil(outbox, "a2", headers="{}", payload="{}")
    store.replay(["a2"])
    assert _send(store) == ["a2", "a3"]


def test_a_binary_payload_is_dead_lettered(tmp_path: Path) -> None:
    with outbox_database(sqlite_engine(tmp_path)) as outbox:  # others hold only text there
        store = outbox.store()
        store.store([a_message("a1", of="a"), a_message("b1", of="b")])
        _spoil(outbox, "a1", payload=sa.text("x'7b7d'"))

        assert _send(store) == ["b1"]

        (dead,) = store.list_failed()
        assert dead.message.message_id == "a1"


def test_a_claim_continues_after_an_unreadable_row(outbox: OutboxDatabase) -> None:
    store = outbox.store()
    store.store([a_message("a1", of="a")])
    store.store([a_message("b1", of="b")])
    _spoil(outbox, "a1", headers="{")

    claimed = store.claim_pending(batch_size=1, lease=_A_MINUTE)

    assert [row.message.message_id for row in claimed] == ["b1"]
    entry = store.find("a1")
    assert entry is not None
    assert entry.status is OutboxStatus.FAILED


@pytest.fixture
def long_backlog(monkeypatch):
    """Yield a PostgreSQL outbox whose store has claimed m2 and resumes there."""
    monkeypatch.setattr(claims, "_LONG_BACKLOG_ROWS", 1)
    monkeypatch.setattr(claims, "_RESUME_SECONDS", 3600)
    with outbox_database(postgresql_engine()) as database, database.engine.connect() as late:
        store = database.store()
        store.store_in(late, [a_message("late", of="a")])
        store.store([a_message("m2", of="b"), a_message("m3", of="c")])
        assert _claim_one(store) == ["m2"]
        late.commit()
        yield store


def _claim_one(store):
    return message_ids(store.claim_pending(batch_size=1, lease=A_MINUTE))


@pytest.mark.service("postgresql")
def test_a_resumed_claim_that_finds_nothing_starts_again_from_the_earliest_row(long_backlog):
    assert [_claim_one(long_backlog) for _ in range(3)] == [["m3"], ["late"], []]


@pytest.mark.service("postgresql")
def test_a_resumed_claim_does_not_overtake_a_row_before_its_position(long_backlog):
    assert _claim_one(long_backlog) == ["m3"]
    long_backlog.store([a_message("successor", of="a", version=2)])

    assert [_claim_one(long_backlog) for _ in range(2)] == [["late"], []]


@pytest.mark.service("postgresql")
def test_a_resumed_claim_skips_rows_behind_a_claimed_one(long_backlog):
    long_backlog.store([a_message("blocked", of="b", version=2), a_message("m4", of="d")])

    assert [_claim_one(long_backlog) for _ in range(4)] == [["m3"], ["late"], ["m4"], []]


@pytest.mark.service("postgresql")
def test_a_resumed_claim_does_not_take_a_retry_together_with_its_successor(long_backlog):
    (claimed,) = long_backlog.claim_pending(batch_size=1, lease=A_MINUTE)
    long_backlog.retry_later([FailedTry(claimed=claimed, error="down", retry_in=dt.timedelta())])
    long_backlog.store([a_message("successor", of="c", version=2)])

    assert message_ids(long_backlog.claim_pending(batch_size=9, lease=A_MINUTE)) == ["late", "m3"]


@pytest.mark.service("postgresql")
def test_claims_resume_only_for_a_limited_time(long_backlog, monkeypatch):
    later = time.monotonic() + 3601
    monkeypatch.setattr(claims, "time", types.SimpleNamespace(monotonic=lambda: later))

    assert _claim_one(long_backlog) == ["late"]


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("kind", ["retry", "expired lease"])
def test_rows_skipped_by_resuming_are_not_limited_to_one_batch(long_backlog, kind):
    long_backlog.store([a_message("m4", of="d")])
    lease = A_MINUTE if kind == "retry" else dt.timedelta(microseconds=1)
    claimed = long_backlog.claim_pending(batch_size=9, lease=lease)  # m3 and m4, by resuming
    if kind == "retry":
        now = dt.timedelta()
        long_backlog.retry_later(
            [FailedTry(claimed=row, error="x", retry_in=now) for row in claimed]
        )
    long_backlog.store([a_message("new", of="e")])
    long_backlog.claim([long_backlog.find("late").id], lease=A_MINUTE)

    first, second, third = (_claim_one(long_backlog) for _ in range(3))

    assert (sorted(first + second), third) == (["m3", "m4"], ["new"])


@pytest.mark.service("postgresql")
def test_a_resumed_claim_does_not_undo_a_concurrent_return_to_earlier_rows(
    long_backlog, monkeypatch
):
    long_backlog.store([a_message(f"m{n}", of=str(n)) for n in range(4, 8)])
    held = [long_backlog.claim_pending(batch_size=1, lease=A_MINUTE) for _ in range(3)]
    long_backlog.release(held[0])  # m3, which is before the position
    take = claims.Claimer._take

    def take_after_another_claim(*arguments):
        monkeypatch.setattr(claims.Claimer, "_take", take)
        long_backlog.internals.claimer._resume_until = 0.0
        assert _claim_one(long_backlog) == ["late"]
        return take(*arguments)

    monkeypatch.setattr(claims.Claimer, "_take", take_after_another_claim)

    assert [_claim_one(long_backlog) for _ in range(2)] == [["m6"], ["m3"]]


@pytest.mark.service("postgresql")
def test_a_resumed_claim_leaves_the_rows_behind_a_dead_letter_postponed(long_backlog):
    (claimed,) = long_backlog.claim_pending(batch_size=1, lease=A_MINUTE)
    long_backlog.store([a_message("postponed", of="c", version=2)])
    long_backlog.mark_failed([FailedTry(claimed=claimed, error="bad", retry_in=dt.timedelta())])
    postponed = long_backlog.find("postponed")
    long_backlog.store([a_message("newcomer", of="c", version=3)])

    assert _claim_one(long_backlog) == ["late"]
    assert long_backlog.find("postponed").due_at == postponed.due_at


@pytest.mark.service("postgresql")
def test_a_claim_that_locked_only_blocked_rows_is_repeated(monkeypatch):
    """Otherwise two claims that skipped each other's rows both return nothing, and both sleep."""
    with outbox_database(postgresql_engine()) as database, database.engine.connect() as other:
        store, table, take = database.store(), database.table, claims.Claimer._take
        store.store([a_message(f"a{n}", of="a", version=n) for n in (1, 2)])
        other.execute(sa.select(table.c.id).where(table.c.message_id == "a1").with_for_update())
        monkeypatch.setattr(
            claims.Claimer, "_take", lambda *args: (take(*args), other.rollback())[0]
        )

        assert _claim_one(store) == ["a1"]
