import sys
import types

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.read_models import snapshot
from tests.adapters.cli.test_commands import cli
from tests.adapters.sqlalchemy.read_models.journal import Base, service

__all__ = ["cli"]

# A history whose first id is above 1 starts late.
_RESTART_IDS = {
    "sqlite": "DELETE FROM sqlite_sequence",
    "postgresql": "ALTER TABLE outbox_message ALTER id RESTART",
    "mysql": "ALTER TABLE outbox_message AUTO_INCREMENT = 1",
    "mariadb": "ALTER TABLE outbox_message AUTO_INCREMENT = 1",
}


@pytest.fixture
def database(request, database_named):
    """An engine for inspecting empty tables; SQLite unless the test is parametrized."""
    engine = database_named(getattr(request, "param", "sqlite"))
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        for table in Base.metadata.sorted_tables:
            connection.execute(sa.delete(table))
        connection.exec_driver_sql(_RESTART_IDS[engine.dialect.name])
    return engine


@pytest.fixture
def app(new_engine):
    app = service(new_engine())
    yield app
    app.store.close()


@pytest.fixture
def command(cli, app, monkeypatch):
    monkeypatch.setitem(sys.modules, "shop_journal", types.SimpleNamespace(app=app))
    return lambda words, **options: cli(f"{words} --app shop_journal:app", **options)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(snapshot, "_BATCH_ROWS", 2)
