import pytest

from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, metadata


@pytest.fixture
def store(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    metadata.create_all(engine)
    yield SqlAlchemyOutboxStore(engine)
    engine.dispose()
