"""On PostgreSQL, a batch reads only its own deliveries, even where scans are not disabled."""

import pytest

from pragmatic_ddd_sqlalchemy.durable.rows import DeliveryId
from pragmatic_ddd_sqlalchemy.durable.tables import MESSAGE_INDEX, QUEUE_INDEX
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql
from tests.support.durable.service import TABLES, on_postgresql
from tests.support.durable.store_steps import claim, events

_ROWS_READ = """
SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
WHERE relid = 'durable_delivery'::regclass
"""


@on_postgresql
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
@pytest.mark.parametrize("count", [300, pytest.param(5000, marks=pytest.mark.slow)])
def test_a_batch_reads_no_other_deliveries(warm_store, database, count, plans):
    warm_store.store(events(" ".join(f"a{number}" for number in range(1, count))))
    (queue,) = claim(warm_store, limit=2)
    sql = BatchSql(TABLES.deliveries)
    batch = [
        {
            "id": delivery.id,
            "message_id": delivery.message.message_id,
            "queue_key": delivery.queue_key,
            "seq": seq,
            "attempts": 1,
        }
        for seq, delivery in enumerate(queue.deliveries)
    ]
    steps = {
        "by id": sql.select(DeliveryId, by="id", skip_locked=True).fetch,
        "by message": sql.select(DeliveryId, by="message_id", index=MESSAGE_INDEX).fetch,
        "by position": sql.select(DeliveryId, by="queue_key seq", index=QUEUE_INDEX).fetch,
        "update": sql.update("attempts").execute,
        "complete": lambda connection, _: warm_store.complete_in(connection, queue.deliveries),
        "delete": sql.delete().execute,
    }
    rows_read = {}

    with database.connect() as connection:
        connection.exec_driver_sql("ANALYZE durable_delivery")
        connection.exec_driver_sql(f"SET LOCAL plan_cache_mode = {plans}")
        for name, step in steps.items():
            before = connection.exec_driver_sql(_ROWS_READ).scalar_one()
            step(connection, batch)
            rows_read[name] = connection.exec_driver_sql(_ROWS_READ).scalar_one() - before

    assert rows_read == dict.fromkeys(steps, len(batch))
