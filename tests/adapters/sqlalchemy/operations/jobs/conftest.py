import pytest

from tests.adapters.sqlalchemy.operations.jobs.receipts import Receipts


@pytest.fixture
def receipts(new_engine):
    receipts = Receipts(new_engine())
    yield receipts
    receipts.app.store.close()
