"""SQLite's statements for the inboxes and the event places."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.inboxes import (
    InboxStatements,
)

# Even a DELETE that finds nothing would need the write lock.
_OLDEST = """
SELECT h.rowid FROM {table} AS h
WHERE {scope} AND h.handled_at
    <= strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', -:older_than)) || '000'
ORDER BY h.handled_at LIMIT :limit
"""
_PURGE = """
DELETE FROM {table} WHERE rowid IN (SELECT json_extract(value, '$[0]') FROM json_each(:batch))
AND handled_at
    <= strftime('%Y-%m-%d %H:%M:%f', 'now', printf('%+.6f seconds', -:older_than)) || '000'
"""
# Without WHERE true, SQLite would parse ON as a join condition.
_MOVE_PLACES = """
INSERT INTO {table} AS p (aggregate_type, aggregate_id, epoch, aggregate_version, event_index)
SELECT json_extract(value, '$.aggregate_type'), json_extract(value, '$.aggregate_id'), 0,
    json_extract(value, '$.version'), json_extract(value, '$.event_index')
FROM json_each(:batch) WHERE true
ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET
    epoch = CASE WHEN excluded.aggregate_version > p.aggregate_version
        THEN p.epoch ELSE p.epoch + 1 END,
    previous_version = p.aggregate_version,
    previous_index = p.event_index,
    aggregate_version = excluded.aggregate_version,
    event_index = excluded.event_index
RETURNING aggregate_type, aggregate_id, epoch, previous_version, previous_index
"""

INBOXES = InboxStatements(oldest=_OLDEST, purge=_PURGE, move_places=_MOVE_PLACES)
