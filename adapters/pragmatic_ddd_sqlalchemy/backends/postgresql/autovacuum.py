"""The autovacuum settings that keep the polls of large tables short.

Finished work leaves dead entries at the start of an index, and each poll reads their pages until
a vacuum removes them. By default, autovacuum waits until 20% of a table's rows are dead. Since
PostgreSQL 14, it also skips the indexes if less than 2% of the table's pages have dead rows, so a
low scale factor has no effect without ``vacuum_index_cleanup``.
"""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import LARGE_TABLE_ROWS
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import OUTBOX_DDL
from pragmatic_ddd_sqlalchemy.tables import DDL

_OUTBOX_SCALE_FACTOR = 0.002
# Each vacuum reads all indexes. Those of the deliveries are the largest, and no poll scans them.
_SCALE_FACTORS = {"durable_queue": 0.002, "durable_timer": 0.002, "durable_delivery": 0.02}

# A partitioned table accepts no such settings. An option keeps the spelling that it was set with.
_SETTINGS_IF_LARGE = sa.text("""
SELECT CAST(COALESCE(
    (SELECT option_value FROM pg_options_to_table(reloptions)
        WHERE option_name = 'autovacuum_vacuum_scale_factor'),
    current_setting('autovacuum_vacuum_scale_factor')
) AS float) AS scale_factor, EXISTS (
    SELECT FROM pg_options_to_table(reloptions)
    WHERE option_name = 'vacuum_index_cleanup' AND lower(option_value) IN ('on', 'true', 'yes', '1')
) AS cleans_indexes
FROM pg_class WHERE oid = to_regclass(:table) AND relkind = 'r' AND reltuples >= :rows
""")


def missing_settings(table: sa.Table, table_name: str, connection: sa.Connection) -> list[str]:
    """Return the storage parameters that a large table lacks. Stricter ones are accepted."""
    is_outbox = table.info.get(DDL) == OUTBOX_DDL
    scale_factor = _OUTBOX_SCALE_FACTOR if is_outbox else _SCALE_FACTORS.get(table.name)
    if scale_factor is None:
        return []
    parameters = {"table": table_name, "rows": LARGE_TABLE_ROWS}
    current = connection.execute(_SETTINGS_IF_LARGE, parameters).first()
    if current is None:
        return []
    missing = []
    if current.scale_factor > scale_factor:
        missing.append(f"autovacuum_vacuum_scale_factor = {scale_factor}")
    if not current.cleans_indexes:
        missing.append("vacuum_index_cleanup = on")
    return missing
