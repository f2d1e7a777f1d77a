"""Each test gets an empty SQLite database, whatever the environment says, and uses no broker."""

from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from fastapi.testclient import TestClient
from pragmatic_ddd_pytest import OutboxTester

from shop.api import api
from shop.composition_root import app, metadata
from shop.mailer import Mailer


@pytest.fixture(autouse=True)
def outbox(outbox_tester: Callable[..., OutboxTester], tmp_path: Path) -> OutboxTester:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/test.db", poolclass=sa.NullPool)
    metadata.create_all(engine)
    return outbox_tester(app, engine=engine, check_stored=True)


@pytest.fixture(autouse=True)
def mailer(outbox: OutboxTester) -> Mock:
    mailer = Mock(Mailer)
    outbox.override(Mailer, mailer)
    return mailer


@pytest.fixture
def client() -> Iterator[TestClient]:
    with TestClient(api) as client:
        yield client
