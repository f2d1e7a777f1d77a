import pytest

from tests.adapters.cli.test_commands import cli
from tests.adapters.sqlalchemy.operations.shop import Shop
from tests.support.durable.fixtures import database, database_named, new_engine

__all__ = ["cli", "database", "database_named", "new_engine"]


@pytest.fixture
def shop(new_engine):
    shop = Shop(new_engine())
    yield shop
    shop.transactions.close()
    shop.app.store.close()
