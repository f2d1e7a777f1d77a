"""``skip_autocommit_rollback`` does not skip the rollback after a BEGIN that the library sends."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import make_sqlite_safe
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.support.durable.service import HOUR, TABLES, Note, notes, on_every_database


@on_every_database
def test_a_failed_transaction_leaves_nothing(new_engine, database):
    engine = make_sqlite_safe(new_engine(skip_autocommit_rollback=True))
    transactions = DeliveryTransactions(engine, TABLES, HOUR)

    def succeed(connection):
        connection.execute(sa.insert(Note).values(label="kept"))

    def fail(connection):
        connection.execute(sa.insert(Note).values(label="failed"))
        raise ValueError("halfway")

    try:
        for _ in range(2):
            with pytest.raises(ValueError, match="halfway"):
                transactions.write(fail)
            transactions.write(succeed)
    finally:
        transactions.close()

    assert notes(database) == ["kept", "kept"]
