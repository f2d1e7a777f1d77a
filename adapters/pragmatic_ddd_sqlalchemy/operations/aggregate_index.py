"""Finds out whether the live outbox needs an index by aggregate, whatever the metadata says."""

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import same_expression
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import LARGE_TABLE_ROWS
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import EVERY_ROW
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of

# How far a lookup without the index reads, on each side of a message.
NEARBY_IDS = LARGE_TABLE_ROWS // 2

# The second is not ours, but serves the same lookups.
_LEADING_COLUMNS = (["aggregate_id"], ["aggregate_type", "aggregate_id"])


def needs_aggregate_index(outbox: sa.Table, connection: sa.Connection) -> bool:
    """Return whether the outbox is too large to scan, and has no usable index of any name."""
    first_id = connection.scalar(sa.select(sa.func.min(outbox.c.id))) or 0
    last_id = connection.scalar(sa.select(sa.func.max(outbox.c.id))) or 0
    if last_id - first_id <= 2 * NEARBY_IDS or has_aggregate_index(outbox, connection):
        return False
    # One old dead letter makes the ids of a small table span a wide range.
    beyond_limit = sa.select(outbox.c.id).order_by(outbox.c.id).offset(2 * NEARBY_IDS).limit(1)
    return connection.scalar(beyond_limit) is not None


def has_aggregate_index(outbox: sa.Table, connection: sa.Connection) -> bool:
    """Return whether the outbox has a usable index by aggregate, of any name."""
    invalid = backend_of(connection.dialect).catalog.invalid_indexes(outbox, connection)
    for index in sa.inspect(connection).get_indexes(outbox.name, schema_of(outbox, connection)):
        condition = index.get("dialect_options", {}).get(f"{connection.dialect.name}_where")
        is_partial = condition is not None and not same_expression(str(condition), EVERY_ROW)
        columns = index["column_names"]
        is_by_aggregate = any(columns[: len(leading)] == leading for leading in _LEADING_COLUMNS)
        if is_by_aggregate and not is_partial and index["name"] not in invalid:
            return True
    return False
