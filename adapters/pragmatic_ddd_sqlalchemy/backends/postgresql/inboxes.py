"""PostgreSQL's statements for the inboxes and the event places."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.inboxes import (
    InboxStatements,
)

# Not WHERE … IN (SELECT … LIMIT): a plan may run that once for each row, and delete more.
# The last condition is always true, but makes the planner look the rows up instead of scanning.
_PURGE = """
WITH old AS (
    SELECT h.subscriber, h.message_id FROM {table} AS h
    WHERE {scope} AND h.handled_at
        <= (SELECT clock_timestamp() - make_interval(secs => CAST(:older_than AS float)))
    ORDER BY h.handled_at LIMIT :limit FOR UPDATE SKIP LOCKED
)
DELETE FROM {table} AS d USING old
WHERE d.subscriber = old.subscriber AND d.message_id = old.message_id
    AND NULLIF(old.message_id, old.message_id) IS NULL
"""
_MOVE_PLACES = """
INSERT INTO {table} AS p (aggregate_type, aggregate_id, epoch, aggregate_version, event_index)
SELECT b.aggregate_type, b.aggregate_id, 0, b.version, b.event_index
FROM jsonb_to_recordset(CAST(CAST(:batch AS text) AS jsonb))
    AS b (aggregate_type text, aggregate_id text, version bigint, event_index integer)
ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET
    epoch = CASE WHEN excluded.aggregate_version > p.aggregate_version
        THEN p.epoch ELSE p.epoch + 1 END,
    previous_version = p.aggregate_version,
    previous_index = p.event_index,
    aggregate_version = excluded.aggregate_version,
    event_index = excluded.event_index
RETURNING aggregate_type, aggregate_id, epoch, previous_version, previous_index
"""

INBOXES = InboxStatements(purge=_PURGE, move_places=_MOVE_PLACES)
