"""The statements for the inboxes and the event places that differ between databases."""

from collections.abc import Callable

import attrs
from sqlalchemy.exc import IntegrityError

INSERT = """
INSERT INTO {table} (subscriber, message_id, handled_at) VALUES (:subscriber, :message_id, {now})
"""
INSERT_RECORD = (
    "INSERT INTO {table} ({keys}{others}, handled_at) VALUES (:subscriber, {values}, {now})"
)

# For the databases that have ON CONFLICT.
INSERT_OR_NOTHING = f"{INSERT} ON CONFLICT (subscriber, message_id) DO NOTHING"
UPSERT_RECORD = INSERT_RECORD + " ON CONFLICT ({keys}) DO UPDATE SET handled_at = {now}"
# This locks the row even if it does not update it.
UPSERT_WATERMARK = """
INSERT INTO {table} AS t (subscriber, aggregate_type, aggregate_id, epoch, aggregate_version,
    event_index, handled_at)
VALUES (:subscriber, :aggregate_type, :aggregate_id, :epoch, :aggregate_version, :event_index,
    {now})
ON CONFLICT (subscriber, aggregate_type, aggregate_id) DO UPDATE SET {to}
WHERE (t.epoch, t.aggregate_version, t.event_index) < (:epoch, :aggregate_version, :event_index)
"""


@attrs.frozen(kw_only=True)
class InboxStatements:
    """The inbox and event place statements of one database, as texts for a ``TableSql``.

    The defaults need ON CONFLICT and RETURNING.

    Attributes:
        insert: Inserts an inbox row. If it exists, it changes no row or raises a duplicate.
        is_duplicate: Returns whether an error is such a duplicate, which leaves the transaction.
        oldest: Selects the keys of up to ``limit`` old rows in ``{scope}``, if ``purge`` cannot.
        purge: Deletes those rows.
        upsert_record: Inserts or refreshes the record of a consumer group.
        open_watermark: Locks a watermark or inserts it at zero, if ``raise_watermark`` cannot.
        raise_watermark: Advances or inserts a watermark, and counts a row only if it has.
        move_places: Writes a batch of positions, and returns the previous ones. If a version does
            not increase, a new aggregate has reused the id of a deleted one.
        read_places: Reads the previous ones, if ``move_places`` cannot return rows.
    """

    insert: str = INSERT_OR_NOTHING
    is_duplicate: Callable[[IntegrityError], bool] = lambda _: False
    oldest: str | None = None
    purge: str
    upsert_record: str = UPSERT_RECORD
    open_watermark: str | None = None
    raise_watermark: str = UPSERT_WATERMARK
    move_places: str
    read_places: str | None = None
