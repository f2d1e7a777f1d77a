"""Fixtures: a migrated database, the application, and a client for its API."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import AsyncEngine

from examples.checkout.api import create_api
from examples.checkout.composition_root import create_app
from examples.checkout.settings import Settings
from pragmatic_ddd_app import Application
from pragmatic_ddd_pytest import OutboxTester


@pytest.fixture
def database_url(tmp_path: Path) -> str:
    return f"sqlite+aiosqlite:///{tmp_path}/orders.db"


@pytest.fixture
def migrations(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Config:
    """Migrate the database, and return Alembic's configuration for it."""
    monkeypatch.setenv("SHOP_DATABASE_URL", database_url)
    config = Config(Path(__file__).parent.parent / "alembic.ini")
    command.upgrade(config, "head")
    return config


@pytest.fixture
def app(database_url: str, migrations: Config) -> Application[AsyncEngine]:  # noqa: ARG001
    return create_app(Settings(database_url=database_url))


@pytest.fixture
def outbox(
    app: Application[AsyncEngine], outbox_tester: Callable[..., OutboxTester]
) -> OutboxTester:
    """Keep events in the outbox until the test calls ``deliver()``, and check the mappings."""
    return outbox_tester(app, check_stored=True)


@pytest.fixture
def client(app: Application[AsyncEngine], outbox: OutboxTester) -> Iterator[TestClient]:  # noqa: ARG001
    with TestClient(create_api(app)) as client:
        yield client
