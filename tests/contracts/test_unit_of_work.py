"""Runs the unit of work contract in memory and on each database."""

import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import registry, sessionmaker

from pragmatic_ddd.application.outbox import EventEncoding, OutboxUnitOfWork
from pragmatic_ddd.ports import IUnitOfWork, OutboxMessage
from pragmatic_ddd.testing.unit_of_work import Account, UnitOfWorkContract
from pragmatic_ddd_local import (
    InMemoryOutboxStore,
    InMemoryRepository,
)
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy.connections.engine import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.outbox import SqlAlchemyOutbox
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.tables import outbox_table
from pragmatic_ddd_sqlalchemy.unit_of_work import SqlAlchemyUnitsOfWork
from tests.support import servers
from tests.support.shared_tables import create_in_shared_database, drop_own_tables

# Test runs that share a server do not share tables.
_PREFIX = f"c{uuid.uuid4().hex[:8]}"

_metadata = sa.MetaData()
_outbox_message = outbox_table(_metadata, name=f"{_PREFIX}_outbox")
_account = sa.Table(
    f"{_PREFIX}_account",
    _metadata,
    sa.Column("id", sa.String(50), primary_key=True),
    sa.Column("balance", sa.Integer, nullable=False),
    sa.Column("version", sa.Integer, nullable=False),
)


class StoredAccount(Account):
    """The contract's account, mapped."""


registry().map_imperatively(StoredAccount, _account, version_id_col=_account.c.version)


class TestInMemory(UnitOfWorkContract):
    @pytest.fixture
    def store(self) -> InMemoryOutboxStore:
        return InMemoryOutboxStore()

    @pytest.fixture
    def units_of_work(self, store: InMemoryOutboxStore) -> Callable[[], IUnitOfWork]:
        accounts = InMemoryRepository(Account, store.transactions)
        encoding = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry()))
        return lambda: OutboxUnitOfWork(
            transactions=store.transactions,
            store=store,
            encoding=encoding,
            repositories={Account: accounts},
        )

    @pytest.fixture
    def stored_messages(self, store: InMemoryOutboxStore) -> Callable[[], Sequence[OutboxMessage]]:
        return store.messages


@attrs.frozen
class Database:
    engine: sa.Engine
    store: SqlAlchemyOutboxStore

    def units_of_work(self) -> Callable[[], IUnitOfWork]:
        encoding = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry()))
        sessions = sessionmaker(self.engine)
        SqlAlchemyOutbox(store=self.store, encoding=encoding).attach(sessions)
        return SqlAlchemyUnitsOfWork(sessions)

    def stored_messages(self) -> Sequence[OutboxMessage]:
        row = _outbox_message.c
        with self.engine.connect() as connection:
            ids = connection.scalars(sa.select(row.message_id).order_by(row.id)).all()
        entries = [self.store.find(message_id) for message_id in ids]
        return [entry.message for entry in entries if entry is not None]


@pytest.fixture(scope="class")
def tables(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[sa.Engine]:
    """Create the tables once per test class, and return their engine."""
    engine = request.cls.engine(tmp_path_factory.mktemp("accounts"))
    create_in_shared_database(_metadata, engine)
    yield engine
    drop_own_tables(_metadata, engine)
    engine.dispose()


class OnSqlAlchemy(UnitOfWorkContract):
    account_type = StoredAccount

    @staticmethod
    def engine(folder: Path) -> sa.Engine:
        raise NotImplementedError

    @pytest.fixture
    def database(self, tables: sa.Engine) -> Database:
        with tables.begin() as connection:
            for table in _metadata.sorted_tables:
                connection.execute(sa.delete(table))
        return Database(tables, SqlAlchemyOutboxStore(tables, _outbox_message))

    @pytest.fixture
    def units_of_work(self, database: Database) -> Callable[[], IUnitOfWork]:
        return database.units_of_work()

    @pytest.fixture
    def stored_messages(self, database: Database) -> Callable[[], Sequence[OutboxMessage]]:
        return database.stored_messages


class TestSqlite(OnSqlAlchemy):
    units_overlap = False

    @staticmethod
    def engine(folder: Path) -> sa.Engine:
        return create_sqlite_engine(folder / "accounts.db")


@pytest.mark.service("postgresql")
class TestPostgreSql(OnSqlAlchemy):
    @staticmethod
    def engine(folder: Path) -> sa.Engine:
        return sa.create_engine(servers.postgresql_url())


@pytest.mark.service("mariadb")
class TestMariaDb(OnSqlAlchemy):
    @staticmethod
    def engine(folder: Path) -> sa.Engine:
        return sa.create_engine(servers.mariadb_url())
