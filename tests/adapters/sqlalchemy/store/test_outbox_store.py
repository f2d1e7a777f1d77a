"""Store behavior specific to SQLAlchemy: isolation, clocks, conflicts, limits and stragglers."""

import datetime as dt
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import ConfigurationError, OutboxSchemaError, OutboxStoreError
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd.testing.messages import (
    A_MINUTE,
    a_message,
    a_reservation,
    delivered,
    failed,
    message_ids,
)
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.support.outbox_builders import eventually
from tests.support.sqlalchemy.claims import a_job_without_key
from tests.support.sqlalchemy.statements import once_after

AN_HOUR = dt.timedelta(hours=1)


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
        pytest.param("mariadb", marks=pytest.mark.service("mariadb")),
    ]
)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OutboxDatabase]:
    engines: dict[str, Callable[[], sa.Engine]] = {
        "sqlite": lambda: sqlite_engine(tmp_path),
        "postgresql": postgresql_engine,
        "mariadb": mariadb_engine,
    }
    with outbox_database(engines[request.param]()) as database:
        yield database


def _set(database: OutboxDatabase, message_id: str, **values: object) -> None:
    table = database.table
    with database.engine.begin() as connection:
        connection.execute(table.update().where(table.c.message_id == message_id).values(**values))


def test_an_older_row_that_is_due_later_is_claimed_before_its_successors(
    database: OutboxDatabase,
) -> None:
    store = database.store()
    store.store([a_message(f"m{number}") for number in range(12)] + [a_message("other", of="2")])
    database.pass_time(A_MINUTE)
    _set(database, "m0", due_at=dt.datetime.now(dt.UTC) + AN_HOUR)
    _set(database, "m1", due_at=dt.datetime.now(dt.UTC) + AN_HOUR)

    claimed = store.claim_pending(batch_size=5, lease=A_MINUTE)

    assert message_ids(claimed) == [f"m{number}" for number in range(5)]


def test_an_expired_row_waits_for_an_older_row_that_is_due_later(
    database: OutboxDatabase,
) -> None:
    store = database.store()
    store.store([a_message("m0"), a_message("m1"), a_message("other", of="2")])
    claimed = store.claim_pending(batch_size=9, lease=A_MINUTE)
    database.pass_time(AN_HOUR)
    store.release([row for row in claimed if row.message.message_id != "m1"])
    _set(database, "m0", due_at=dt.datetime.now(dt.UTC) + AN_HOUR)

    taken = [message_ids(store.claim_pending(batch_size=9, lease=A_MINUTE)) for _ in range(2)]

    assert sorted(taken[0] + taken[1]) == ["m0", "other"]


def test_a_retry_is_due_within_the_horizon(database: OutboxDatabase) -> None:
    store = SqlAlchemyOutboxStore(database.engine, database.table, horizon=A_MINUTE)
    store.store([a_message("m0")])
    claimed = store.claim_pending(batch_size=1, lease=A_MINUTE)

    store.retry_later(failed(*claimed, retry_in=dt.timedelta(days=365_000)))

    due_in = store.next_due_in()
    assert due_in is not None
    assert due_in < A_MINUTE + dt.timedelta(
        milliseconds=1
    )  # SQLite computes the difference in fractional days
    assert store.reschedule() == 0


def test_thousands_of_rows_are_rescheduled_at_once_after_the_clock_steps_back(
    database: OutboxDatabase,
) -> None:
    store = database.store()
    store.store([a_message(of=str(number)) for number in range(1200)])
    database.pass_time(-AN_HOUR)

    assert store.reschedule() == 1200
    assert len(store.claim_pending(batch_size=2000, lease=A_MINUTE)) == 1200


@pytest.mark.parametrize("verb", ["claim", "claim_pending", "store"])
def test_a_lease_beyond_the_horizon_is_rejected(database: OutboxDatabase, verb: str) -> None:
    store = database.store()
    calls: dict[str, Callable[[], object]] = {
        "claim": lambda: store.claim([1], lease=3 * AN_HOUR),
        "claim_pending": lambda: store.claim_pending(batch_size=1, lease=3 * AN_HOUR),
        "store": lambda: store.store([a_message()], reservation=a_reservation(3 * AN_HOUR)),
    }

    with pytest.raises(ValueError, match="increase the horizon"):
        calls[verb]()


@pytest.mark.parametrize(
    "message",
    [
        a_message("m" * 201),
        a_message(of="1" * 201),
        a_message(of="nul\0"),
        a_message(of="half\ud800"),
        a_message(of=""),
        attrs.evolve(a_message(), event_type="e" * 300),
        a_message(payload=b'"\xff"'),
    ],
)
def test_a_message_that_fits_no_row_is_rejected_on_every_database(
    database: OutboxDatabase, message: OutboxMessage
) -> None:
    store = database.store()

    with pytest.raises(RefusedByDatabaseError):
        store.store([a_message("m0"), message])

    assert store.find("m0") is None
    assert store.find(message.message_id) is None


def test_ids_of_the_maximum_length_round_trip(database: OutboxDatabase) -> None:
    store = database.store()
    message = a_message("😀" * 200, of="𠀀" * 200)
    store.store([message])

    (claimed,) = store.claim_pending(batch_size=1, lease=A_MINUTE)
    assert claimed.message == message


def test_names_that_differ_in_case_are_different_aggregates(database: OutboxDatabase) -> None:
    store = database.store()
    first, second = store.store([a_message("m1", of="abc"), a_message("m2", of="ABC")])

    assert len(store.claim([second.id], lease=A_MINUTE)) == 1
    assert len(store.claim([first.id], lease=A_MINUTE)) == 1


def test_an_uncommitted_row_is_skipped_and_claimed_later(
    database: OutboxDatabase,
) -> None:
    if database.engine.dialect.name == "sqlite":
        pytest.skip("there is one writer at a time")
    store = database.store()
    with database.engine.begin() as slow:
        store.store_in(slow, [a_message("m1", of="1")])
        store.store([a_message("m2", of="2")])
        assert message_ids(store.claim_pending(batch_size=9, lease=A_MINUTE)) == ["m2"]

    assert message_ids(store.claim_pending(batch_size=9, lease=A_MINUTE)) == ["m1"]


def test_created_at_is_the_time_of_the_insert_not_of_the_transaction(
    database: OutboxDatabase,
) -> None:
    if database.engine.dialect.name == "sqlite":
        pytest.skip("there is one writer at a time")
    store = database.store()
    with database.engine.begin() as waited:
        waited.execute(sa.select(sa.func.count()).select_from(database.table))
        store.store([a_message("m1")])
        store.store_in(waited, [a_message("m2", version=2)])

    first, second = store.find("m1"), store.find("m2")
    assert first is not None
    assert second is not None
    assert second.created_at > first.created_at


def test_nothing_waits_for_a_slow_transaction(database: OutboxDatabase) -> None:
    if database.engine.dialect.name == "sqlite":
        pytest.skip("there is one writer at a time")
    store = database.store()
    store.store([a_message(f"m{number}", of=str(number)) for number in range(6)])
    with database.engine.begin() as slow:
        store.store_in(slow, [a_message(of=str(number), version=2) for number in range(6)])
        claimed = store.claim_pending(batch_size=9, lease=A_MINUTE)
        sent, released, tried, dead, skipped, replayed = claimed

        store.mark_sent(delivered(sent))
        store.release([released])
        store.retry_later(failed(tried))
        store.mark_failed(failed(dead, skipped, replayed))
        store.skip([skipped.message.message_id], by="me", reason="none")
        store.replay([replayed.message.message_id])
        store.reschedule()
        store.purge(older_than=-A_MINUTE)
        store.backlog()
        store.list_failed()
        store.next_due_in()
        assert len(store.claim([row.id for row in claimed], lease=A_MINUTE)) == 2


def test_concurrent_purges_and_a_writer_do_not_interfere(database: OutboxDatabase) -> None:
    store = database.store()
    store.store([a_message(of=str(number)) for number in range(2000)])
    store.mark_sent(delivered(*store.claim_pending(batch_size=2000, lease=A_MINUTE)))
    database.pass_time(AN_HOUR)
    stop = threading.Event()

    def clean() -> int:
        deleted = 0
        while batch := store.purge(older_than=A_MINUTE, batch_size=100):
            assert batch <= 100
            deleted += batch
        return deleted

    def write() -> int:
        written = 0
        while not stop.is_set():
            store.store([a_message(of=f"new-{written}")])
            written += 1
        return written

    with ThreadPoolExecutor(3) as pool:
        writer = pool.submit(write)
        cleaners = [pool.submit(clean), pool.submit(clean)]
        deleted = sum(cleaner.result() for cleaner in cleaners)
        stop.set()

    deleted += clean()
    assert deleted == 2000
    assert store.backlog().pending == writer.result()


def test_every_connection_is_returned_to_the_pool(database: OutboxDatabase) -> None:
    store = database.store()
    store.store([a_message("m1")])
    store.mark_sent(delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE)))
    with pytest.raises(OutboxStoreError):
        store.store([a_message("m1")])
    store.backlog()
    store.purge(older_than=dt.timedelta())

    pool = database.engine.pool
    assert isinstance(pool, sa.QueuePool)
    assert pool.checkedout() == 0


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("pool", [sa.StaticPool, sa.AssertionPool])
def test_results_are_not_written_concurrently_with_claims_on_a_single_connection(
    pool: type[sa.Pool],
) -> None:
    several = postgresql_engine()
    single = sa.create_engine(several.url, poolclass=pool)

    assert SqlAlchemyOutboxStore(several).settles_beside_claims
    assert not SqlAlchemyOutboxStore(single).settles_beside_claims


@pytest.mark.service("postgresql")
@pytest.mark.parametrize(
    "options", [{"poolclass": sa.AssertionPool}, {"pool_size": 1, "max_overflow": 0}]
)
def test_a_relay_works_with_a_pool_of_one_connection(options: dict[str, Any]) -> None:
    with outbox_database(sa.create_engine(postgresql_engine().url, **options)) as database:
        store = database.store()
        store.store([a_message(of=str(number)) for number in range(40)])
        publisher, metrics = ScriptedPublisher(), CountingMetrics()

        with OutboxRelay(
            store=store,
            publisher=publisher,
            config=OutboxRelayConfig(batch_size=4),
            metrics=metrics,
        ):
            eventually(lambda: len(publisher.delivered_ids()) == 40)

        assert metrics.count("relay_failed") == 0
        assert (store.backlog().pending, store.backlog().processing) == (0, 0)


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_the_applications_isolation_level_is_unchanged(level: str) -> None:
    with outbox_database(postgresql_engine(level)) as database:
        store = database.store()
        store.store([a_message(of=str(number)) for number in range(300)])

        def relay() -> int:
            sent = 0
            while claimed := store.claim_pending(batch_size=7, lease=A_MINUTE):
                sent += store.mark_sent(delivered(*claimed))
            return sent

        with ThreadPoolExecutor(3) as pool:
            futures = [pool.submit(relay) for _ in range(3)]
            assert sum(future.result() for future in futures) == 300
        with database.engine.connect() as connection:
            show = sa.text("SHOW transaction_isolation")
            assert connection.execute(show).scalar_one() == level.lower()


@pytest.mark.service("postgresql")
@pytest.mark.parametrize(
    ("level", "is_owned"),
    [("READ COMMITTED", True), ("REPEATABLE READ", False), ("SERIALIZABLE", False)],
)
def test_claim_on_insert_depends_on_the_isolation_level_on_postgresql(
    level: str, *, is_owned: bool
) -> None:
    with outbox_database(postgresql_engine(level)) as database:
        (stored,) = database.store().store([a_message()], reservation=a_reservation())

        assert (stored.claim is not None) is is_owned


@pytest.mark.service("postgresql")
def test_serializable_transactions_get_no_conflicts_from_the_outbox() -> None:
    with outbox_database(postgresql_engine("SERIALIZABLE")) as database:
        store = database.store()
        with database.engine.begin() as first, database.engine.begin() as other:
            for connection in (first, other):
                connection.exec_driver_sql("SELECT 1")
            for number, connection in enumerate((first, other)):
                store.store_in(connection, [a_message(of=str(number))], a_reservation())

        assert store.backlog().pending == 2


@pytest.mark.service("mariadb")
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_only_a_job_without_a_key_is_claimed_on_insert_on_mariadb(level: str) -> None:
    with outbox_database(mariadb_engine(level)) as database:
        messages = [a_message(), a_job_without_key()]
        stored = database.store().store(messages, reservation=a_reservation())

        assert [row.claim is not None for row in stored] == [False, True]


@pytest.mark.service("mariadb")
def test_the_sessions_time_zone_changes_nothing_on_mariadb() -> None:
    engine = mariadb_engine()

    def far_east(connection: object, _: object) -> None:
        assert hasattr(connection, "cursor")
        connection.cursor().execute("SET time_zone = '+09:00'")

    sa.event.listen(engine, "connect", far_east)
    with outbox_database(engine) as database:
        store = database.store()
        store.store([a_message("m1")])

        entry = store.find("m1")
        assert entry is not None
        assert abs(entry.created_at - dt.datetime.now(dt.UTC)) < A_MINUTE
        assert len(store.claim_pending(batch_size=1, lease=A_MINUTE)) == 1
        assert store.claim_pending(batch_size=1, lease=A_MINUTE) == []


@pytest.mark.service("mariadb")
def test_a_server_that_is_too_old_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with outbox_database(mariadb_engine()) as database:
        store = database.store()
        store.backlog()
        monkeypatch.setattr(database.engine.dialect, "server_version_info", (5, 5, 68))

        with pytest.raises(OutboxSchemaError, match=r"requires .*MariaDB 10.6.*got 5.5.68"):
            store.claim_pending(batch_size=1, lease=A_MINUTE)


def test_a_row_between_two_dead_letters_is_postponed(database: OutboxDatabase) -> None:
    store = database.store()
    store.store([a_message(version=version) for version in (1, 2, 3)])
    first, between, last = store.claim_pending(batch_size=3, lease=A_MINUTE)
    store.mark_failed(failed(first, last))
    store.release([between])

    assert store.reschedule() == 1


def test_a_replay_succeeds_although_the_search_for_postponed_rows_fails(
    database: OutboxDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise OutboxStoreError("the connection was lost")

    statements = outbox_dialect(database.table, database.engine.dialect).statements
    once_after(database.engine, statements.find_postponed, fail)
    store = database.store()
    store.store([a_message("dead")])
    store.mark_failed(failed(*store.claim_pending(batch_size=1, lease=A_MINUTE)))

    assert store.replay(["dead"]) == 1
    assert "may be sent up to an hour late: the connection was lost" in caplog.text


def test_sqlite_has_no_snapshot_for_a_connector(tmp_path: Path) -> None:
    with (
        outbox_database(sqlite_engine(tmp_path)) as database,
        pytest.raises(ConfigurationError, match="got SQLite"),
    ):
        _ = database.store().cdc.snapshot_condition
