import pytest

from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, metadata
from tests.adapters.sqlalchemy.operations.conftest import shop
from tests.adapters.sqlalchemy.operations.jobs.conftest import receipts
from tests.support.durable.fixtures import database, database_named, new_engine

__all__ = ["database", "database_named", "new_engine", "receipts", "shop"]


@pytest.fixture
def store(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    metadata.create_all(engine)
    yield SqlAlchemyOutboxStore(engine)
    engine.dispose()
