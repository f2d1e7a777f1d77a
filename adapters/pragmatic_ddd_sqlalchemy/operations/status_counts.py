"""Counts given messages by their status, in the outbox or for one subscriber."""

import itertools
from collections import Counter
from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore

_IDS_PER_STATEMENT = 500


def count_by_status(
    store: SqlAlchemyOutboxStore, table: sa.Table, message_ids: Sequence[str], **owner: str
) -> Counter[str]:
    """Count the rows of these messages that have the values in ``owner``."""
    query = sa.select(table.c.status, *(table.c[name] for name in owner))

    def read(connection: sa.Connection) -> Counter[str]:
        counts: Counter[str] = Counter()
        for ids in itertools.batched(message_ids, _IDS_PER_STATEMENT, strict=False):
            rows = connection.execute(query.where(table.c.message_id.in_(ids)))
            # In SQL, the owner could make the planner choose another index.
            counts.update(status for status, *values in rows if values == [*owner.values()])
        return counts

    return store.internals.transactions.read(read)
