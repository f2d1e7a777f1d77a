"""MySQL's statements for the inboxes and the event places."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause
from pragmatic_ddd_sqlalchemy.backends.interfaces.inboxes import (
    INSERT,
    INSERT_RECORD,
    InboxStatements,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.errors import causes_of
from pragmatic_ddd_sqlalchemy.backends.mysql.outbox import FRAGMENTS

# Rows are found without locks and then deleted by key. A range DELETE would wait for a running
# handler's row, and meanwhile block the inserts of other handlers.
_OLDEST = """
SELECT subscriber, message_id FROM {table} AS h
WHERE {scope} AND handled_at <= {now} - INTERVAL :older_than SECOND
ORDER BY handled_at LIMIT :limit
"""
_PURGE = """
DELETE h FROM JSON_TABLE(:batch, '$[*]' COLUMNS (
    subscriber {key} PATH '$[0]', message_id {key} PATH '$[1]')) AS b
STRAIGHT_JOIN {table} AS h FORCE INDEX (PRIMARY)
    ON h.subscriber = b.subscriber AND h.message_id = b.message_id
WHERE h.handled_at <= {now} - INTERVAL :older_than SECOND
"""
# The row count on MySQL and MariaDB does not distinguish an insert from an unchanged row. So the
# row is first inserted at the position before all events, and then moved. The no-op assignment
# locks an existing row.
_OPEN = """
INSERT INTO {table} (subscriber, aggregate_type, aggregate_id, epoch, aggregate_version,
    event_index, handled_at)
VALUES (:subscriber, :aggregate_type, :aggregate_id, 0, 0, 0, {now})
ON DUPLICATE KEY UPDATE epoch = epoch
"""
_RAISE = """
UPDATE {table} SET {to}
WHERE {it} AND (epoch, aggregate_version, event_index)
    < (:epoch, :aggregate_version, :event_index)
"""
_PLACES = """JSON_TABLE(:batch, '$[*]' COLUMNS (
    aggregate_type VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin PATH '$.aggregate_type',
    aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin PATH '$.aggregate_id',
    version BIGINT PATH '$.version', event_index INT PATH '$.event_index')) AS b"""
# MySQL assigns from left to right, so each column is read before it is overwritten.
# The new values come from the batch, because MySQL sends a deprecation warning for VALUES().
_MOVE_PLACES = """
INSERT INTO {table} (aggregate_type, aggregate_id, epoch, aggregate_version, event_index)
SELECT b.aggregate_type, b.aggregate_id, 0, b.version, b.event_index
FROM {places}
ON DUPLICATE KEY UPDATE
    epoch = CASE WHEN b.version > {table}.aggregate_version
        THEN {table}.epoch ELSE {table}.epoch + 1 END,
    previous_version = {table}.aggregate_version,
    previous_index = {table}.event_index,
    aggregate_version = b.version,
    {table}.event_index = b.event_index
"""
# A transaction always sees its own writes, however old its snapshot is.
_READ_BACK = """
SELECT p.aggregate_type, p.aggregate_id, p.epoch, p.previous_version, p.previous_index
FROM {places}
STRAIGHT_JOIN {table} AS p
    ON p.aggregate_type = b.aggregate_type AND p.aggregate_id = b.aggregate_id
"""

INBOXES = InboxStatements(
    insert=INSERT,  # INSERT IGNORE would also hide truncation errors
    is_duplicate=lambda error: Cause.DUPLICATE_KEY in causes_of(error),
    oldest=_OLDEST,
    purge=_PURGE.replace("{key}", FRAGMENTS["key"]),
    upsert_record=INSERT_RECORD + " ON DUPLICATE KEY UPDATE handled_at = {now}",
    open_watermark=_OPEN,
    raise_watermark=_RAISE,
    move_places=_MOVE_PLACES.replace("{places}", _PLACES),
    read_places=_READ_BACK.replace("{places}", _PLACES),
)
