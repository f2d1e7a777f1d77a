from tests.adapters.sqlalchemy.operations.conftest import cli, shop
from tests.adapters.sqlalchemy.operations.jobs.conftest import receipts
from tests.support.durable.fixtures import database, database_named, new_engine

__all__ = ["cli", "database", "database_named", "new_engine", "receipts", "shop"]
