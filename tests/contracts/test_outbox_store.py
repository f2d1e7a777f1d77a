"""Runs the outbox store contract in memory and on each database."""

import datetime as dt
from collections.abc import Iterator

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.transactions import ITransactionOperations
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd.testing.outbox_store import OutboxStoreContract
from pragmatic_ddd_local import InMemoryOutboxStore
from pragmatic_ddd_sqlalchemy import make_sqlite_safe
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from tests.support.databases import (
    READ_COMMITTED,
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)


class TestInMemory(OutboxStoreContract):
    @pytest.fixture
    def store(self) -> IOutboxStore:
        return InMemoryOutboxStore(SettableClock())

    def pass_time(self, store: IOutboxStore, duration: dt.timedelta) -> None:
        assert isinstance(store, InMemoryOutboxStore)
        assert isinstance(store.clock, SettableClock)
        store.clock.advance(duration)

    def transactions(self, store: IOutboxStore) -> ITransactionOperations:
        assert isinstance(store, InMemoryOutboxStore)
        return store.transactions


class SqlAlchemyBinding(OutboxStoreContract):
    database: OutboxDatabase

    def bind(self, database: OutboxDatabase) -> SqlAlchemyOutboxStore:
        database.clear()
        self.database = database
        return database.store()

    def pass_time(self, store: IOutboxStore, duration: dt.timedelta) -> None:
        self.database.pass_time(duration)

    def transactions(self, store: IOutboxStore) -> ITransactionOperations:
        assert isinstance(store, SqlAlchemyOutboxStore)
        return store.transactions


@pytest.fixture(scope="module")
def sqlite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OutboxDatabase]:
    with outbox_database(sqlite_engine(tmp_path_factory.mktemp("sqlite"))) as database:
        yield database


@pytest.fixture(scope="module")
def postgresql() -> Iterator[OutboxDatabase]:
    with outbox_database(postgresql_engine()) as database:
        yield database


@pytest.fixture(scope="module")
def postgresql_repeatable_read() -> Iterator[OutboxDatabase]:
    with outbox_database(postgresql_engine("REPEATABLE READ")) as database:
        yield database


@pytest.fixture(scope="module")
def postgresql_serializable() -> Iterator[OutboxDatabase]:
    with outbox_database(postgresql_engine("SERIALIZABLE")) as database:
        yield database


@pytest.fixture(scope="module")
def mariadb() -> Iterator[OutboxDatabase]:
    with outbox_database(mariadb_engine(dialect="mariadb")) as database:
        yield database


@pytest.fixture(scope="module")
def mariadb_repeatable_read() -> Iterator[OutboxDatabase]:
    with outbox_database(mariadb_engine("REPEATABLE READ")) as database:
        yield database


class TestSqlite(SqlAlchemyBinding):
    @pytest.fixture
    def store(self, sqlite: OutboxDatabase) -> IOutboxStore:
        return self.bind(sqlite)


@pytest.mark.service("postgresql")
class TestPostgreSql(SqlAlchemyBinding):
    @pytest.fixture
    def store(self, postgresql: OutboxDatabase) -> IOutboxStore:
        return self.bind(postgresql)


@pytest.mark.service("postgresql")
class TestPostgreSqlSerializable(SqlAlchemyBinding):
    """The application chooses the isolation level. At this one, no row is claimed on insert."""

    reserves = False

    @pytest.fixture
    def store(self, postgresql_serializable: OutboxDatabase) -> IOutboxStore:
        return self.bind(postgresql_serializable)


@pytest.mark.service("postgresql")
class TestPostgreSqlRepeatableRead(SqlAlchemyBinding):
    """As above."""

    reserves = False

    @pytest.fixture
    def store(self, postgresql_repeatable_read: OutboxDatabase) -> IOutboxStore:
        return self.bind(postgresql_repeatable_read)


@pytest.mark.service("mariadb")
class TestMariaDb(SqlAlchemyBinding):
    """MySQL and MariaDB claim no event on insert, at any isolation level."""

    reserves = False

    @pytest.fixture
    def store(self, mariadb: OutboxDatabase) -> IOutboxStore:
        return self.bind(mariadb)


@pytest.mark.service("mariadb")
class TestMariaDbRepeatableRead(SqlAlchemyBinding):
    """As above: the default of MySQL and MariaDB."""

    reserves = False

    @pytest.fixture
    def store(self, mariadb_repeatable_read: OutboxDatabase) -> IOutboxStore:
        return self.bind(mariadb_repeatable_read)


class AsyncDriverBinding(SqlAlchemyBinding):
    """The store on an async driver, where ``store`` cannot join a thread's transaction."""

    driver: str

    def bound(self, database: OutboxDatabase) -> Iterator[IOutboxStore]:
        self.bind(database)
        url = database.engine.url.set(drivername=self.driver)
        options = {} if url.host is None else {"isolation_level": READ_COMMITTED}
        engine = make_sqlite_safe(create_async_engine(url, **options).sync_engine)
        store = SqlAlchemyOutboxStore(engine, database.table)
        yield store
        store.close()

    def transactions(self, store: IOutboxStore) -> ITransactionOperations:
        pytest.skip("an async engine has no thread-bound transactions")


class TestAiosqlite(AsyncDriverBinding):
    driver = "sqlite+aiosqlite"

    @pytest.fixture
    def store(self, sqlite: OutboxDatabase) -> Iterator[IOutboxStore]:
        yield from self.bound(sqlite)


@pytest.mark.service("postgresql")
class TestAsyncpg(AsyncDriverBinding):
    driver = "postgresql+asyncpg"

    @pytest.fixture
    def store(self, postgresql: OutboxDatabase) -> Iterator[IOutboxStore]:
        yield from self.bound(postgresql)


class TestAsyncPsycopg(TestAsyncpg):
    driver = "postgresql+psycopg_async"


@pytest.mark.service("mariadb")
class TestAsyncmy(AsyncDriverBinding):
    driver = "mysql+asyncmy"
    reserves = False

    @pytest.fixture
    def store(self, mariadb: OutboxDatabase) -> Iterator[IOutboxStore]:
        yield from self.bound(mariadb)


class TestAiomysql(TestAsyncmy):
    driver = "mysql+aiomysql"


def test_sqlite_reports_ages_without_a_rounding_error(sqlite):
    sqlite.clear()
    store = sqlite.store()
    store.store([a_message()])

    for _ in range(5):
        sqlite.pass_time(dt.timedelta(minutes=1))
        assert store.backlog().oldest_unsent_age.microseconds % 1000 == 0
