import pytest

from tests.adapters.sqlalchemy.operations.history.archiving_shop import ARCHIVE, ArchivingShop
from tests.adapters.sqlalchemy.operations.test_skipping import while_skip_waits

__all__ = ["while_skip_waits"]


@pytest.fixture
def shop(new_engine, database):
    with database.begin() as connection:
        ARCHIVE.create(connection, checkfirst=True)
        connection.execute(ARCHIVE.delete())
    shop = ArchivingShop(new_engine())
    yield shop
    shop.transactions.close()
    shop.app.store.close()
    shop.outbox.close()
