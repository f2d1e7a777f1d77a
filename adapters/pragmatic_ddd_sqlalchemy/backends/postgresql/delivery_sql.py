"""PostgreSQL statements that store, claim, complete and release deliveries in one round trip.

Each is the text of a ``ReplannedSql``. It covers the common case and changes nothing in any other;
see ``single_statements``. Two things differ from a transaction:

- A statement has one snapshot, but a lock returns the newest version of a row. The deliveries that
  it sees match a locked queue only if that row is ``{unchanged}``.
- Planner settings cannot precede it. Every table is therefore probed by key for each row of a small
  input, and ``= ANY (ARRAY[key])`` rules out hash and merge joins.
"""

from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import DONE
from pragmatic_ddd_sqlalchemy.durable.late_events import IS_LATER_VERSION
from pragmatic_ddd_sqlalchemy.durable.rows import JOB_BACKDATING_SECONDS
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_KEY_LENGTH

# Whether the new delivery `b` is late; see ``durable.late_events``. The index has the finished
# deliveries in the order of their storage, which is only roughly their age, so several are read.
# The planner cannot see the inner limit, and therefore prefers the index to reading and sorting.
HAS_LATER_VERSION = """(SELECT bool_or({is_later_version}) FROM (
    (SELECT * FROM {deliveries} WHERE queue_key = b.queue_key AND seq = {last_seq} LIMIT 1)
    UNION ALL
    (SELECT * FROM {deliveries} WHERE queue_key = b.queue_key ORDER BY seq DESC LIMIT (SELECT 8))
    LIMIT 9
) AS d WHERE b.aggregate_version > 0)"""

# Shared SQL fragments. A fragment may refer to the ones after it.
FRAGMENTS = {
    # What both claims know about each subscriber. The later scans start at `earliest` and
    # `first_job`, behind the dead index entries that an old snapshot keeps.
    "requests": """requests AS MATERIALIZED (
    SELECT request.*, request.subscriber IN (
        SELECT subscriber FROM {subscriptions} WHERE consumer_group = {group} AND is_paused <> 0
    ) AS is_paused, request.subscriber IN (
        SELECT subscriber FROM {subscriptions}
        WHERE consumer_group = {group} AND probe_at IS NOT NULL
    ) AS is_probing, (
        SELECT q.due_at FROM {queues} AS q WHERE {of_request} AND q.due_at IS NOT NULL
        ORDER BY q.due_at LIMIT 1
    ) AS earliest, (
        SELECT q.claim_at FROM {deliveries} AS q WHERE {of_request} AND q.claim_at IS NOT NULL
        ORDER BY q.claim_at LIMIT 1
    ) AS first_job, (SELECT {suspension_marker}) AS is_marked
    FROM (
        SELECT * FROM json_to_recordset(CAST(:batch AS json)) AS b (subscriber text,
            event_types text[], max_deliveries integer, breadth integer, needs_queues boolean)
        WHERE {has_current_plan} AND {few_requests}
    ) AS request
)""",
    # As ``hashed_key`` computes it.
    "queue_key": """left(encode(sha256(
        convert_to({group}, 'UTF8') || {nul} || convert_to(subscriber, 'UTF8') || {nul}
        || CASE WHEN is_ordered = 0 THEN convert_to(message_id, 'UTF8')
        ELSE convert_to(aggregate_type, 'UTF8') || {nul} || convert_to(aggregate_id, 'UTF8') END
    ), 'hex'), {queue_key_length})""",
    # For the row `o`; see ``deliveries.unqueued``. Every job with a delay has a borrowed key, so
    # that alone must not rule out a shortcut.
    "follows_unqueued_job": """CASE WHEN {has_borrowed_key} THEN (
        SELECT bool_or(d.claim_at IS NOT NULL) FROM {deliveries} AS d
        WHERE d.message_id = substr(o.aggregate_id, length({key_prefix}) + 1)) END IS TRUE""",
    # As ``owner_of_key`` decides it.
    "has_borrowed_key": """CASE WHEN starts_with(aggregate_id, {key_prefix})
        THEN aggregate_id <> {key_prefix} || message_id ELSE false END""",
    "key_prefix": f"'{default_job_key('')}'",
    "queue_key_length": str(QUEUE_KEY_LENGTH),
    "nul": "decode('00', 'hex')",
    # Queues get the lead that the jobs of a small commit have in their claim_at.
    "is_queue_first": (
        f"request.earliest - interval '{JOB_BACKDATING_SECONDS} s' <= request.first_job"
    ),
    "lease_end": "{now} + make_interval(secs => CAST(:lease AS float))",
    "set_done": DONE,
    "has_later_version": HAS_LATER_VERSION,
    "is_later_version": IS_LATER_VERSION,
    "last_seq": "(SELECT tail - 1 FROM {queues} WHERE queue_key = b.queue_key)",
    "unchanged": """locked.version = (
        SELECT seen.xmin FROM {queues} AS seen WHERE seen.queue_key = locked.queue_key)""",
    # The redundant ranges make the index scan look cheap, and the CASE hides the statistics of the
    # filter. Otherwise, a table that was empty at the last ANALYZE is read in full and sorted.
    "of_request": """q.consumer_group = {group} AND q.subscriber = request.subscriber
        AND q.consumer_group BETWEEN (SELECT {group}) AND (SELECT {group})
        AND q.subscriber BETWEEN request.subscriber AND request.subscriber
        AND CASE WHEN q.event_type = ANY (request.event_types) THEN true ELSE false END""",
    # Always true, but estimated to be rare. A large estimate would lead to scans or to JIT.
    "few_requests": "NULLIF(b.subscriber, b.subscriber) IS NULL",
    "few_queues": "NULLIF(b.queue_key, b.queue_key) IS NULL",
    "group": "CAST(:group AS text)",
    # The rows to store have their times as offsets from the epoch.
    "due_at": "{now} + make_interval(secs => date_part('epoch', b.due_at))",
    "now": "statement_timestamp()",
}

# A resend keeps the receipt of the first send.
WAS_SENT = "(SELECT o.receipt FROM {outbox} AS o WHERE o.message_id = b.value) IS NOT NULL"

# The aggregate in `inserted` makes it lock all queues, in the given order, before its first insert.
STORE = """
verified AS MATERIALIZED (
    SELECT {has_current_plan} AND CAST(CAST(:subscriptions AS text) AS jsonb) = (
        SELECT COALESCE(jsonb_agg(
            jsonb_build_array(s.subscriber, s.event_type, s.delay_ms, s.is_ordered, s.depends_on,
                s.is_paused <> 0 OR s.probe_at IS NOT NULL)
            ORDER BY s.subscriber COLLATE "C", s.event_type COLLATE "C"), '[]')
        FROM {subscriptions} AS s
        WHERE s.consumer_group = {group} AND (s.is_paused <> 0 OR s.probe_at IS NOT NULL
            OR (SELECT CAST(CAST(:event_types AS text) AS jsonb)) @> to_jsonb(s.event_type))
    ) AND NOT EXISTS (
        SELECT 1 FROM json_array_elements_text(CAST(:message_ids AS json)) AS b
        WHERE {was_sent} OR (
            SELECT bool_or(d.consumer_group = {group}) FROM {deliveries} AS d
            WHERE d.message_id = b.value)
    ) AND NOT EXISTS (SELECT 1 FROM {first_deliveries} WHERE {has_later_version}) AS is_stored
), reserved AS (
    INSERT INTO {queues} AS q (queue_key, consumer_group, subscriber, event_type, head, tail,
        claimed, claim_token, due_at)
    SELECT b.queue_key, b.consumer_group, b.subscriber, b.event_type, b.head, b.tail,
        b.claimed, b.claim_token, {due_at}
    FROM {new_queues} WHERE (SELECT is_stored FROM verified)
    ON CONFLICT (queue_key) DO UPDATE SET tail = q.tail + excluded.tail
    RETURNING q.queue_key, q.tail, q.claim_token
), inserted AS (
    INSERT INTO {deliveries} ({given_columns}, seq, created_at, status_at, due_at)
    SELECT {given_columns},
        CAST((SELECT jsonb_object_agg(queue_key, tail) FROM reserved) ->> b.queue_key AS bigint)
            + b.seq,
        {now}, {now}, {due_at}
    FROM {new_deliveries} WHERE (SELECT is_stored FROM verified)
    RETURNING id, queue_key, message_id
), {mark_as_sent} result AS (
    SELECT verified.is_stored, inserted.* {marked_count} FROM verified LEFT JOIN inserted ON (
        inserted.queue_key IN (
            SELECT queue_key FROM reserved WHERE claim_token = CAST(:claim_token AS text))
    ) IS TRUE
)"""

# The fragments with which STORE also marks the events' outbox rows as sent. Counting `inserted`
# makes it lock them last, and it skips locked ones. So it waits for no outbox row while it holds a
# queue, and for no queue while it holds an outbox row.
MARKING = {
    "mark_as_sent": """marked AS (
    UPDATE {outbox} AS o SET status = 'SENT', sent_at = clock_timestamp(), last_error = NULL,
        receipt = b.receipt
    FROM json_to_recordset(CAST(:claims AS json)) AS b (id bigint, claim_token text, receipt text),
    LATERAL (
        SELECT id FROM {outbox} WHERE id = b.id AND claim_token = b.claim_token
            AND status || '' IN ('PENDING', 'PROCESSING') FOR UPDATE SKIP LOCKED
    ) AS held
    WHERE o.id = ANY (ARRAY[held.id]) AND NULLIF(b.id, b.id) IS NULL
        AND (SELECT is_stored FROM verified) AND (SELECT count(*) FROM inserted) >= 0
    RETURNING o.id
),""",
    "marked_count": ", (SELECT count(*) FROM marked) AS marked_count",
}

# It takes due queues up to the first that needs a transaction, so that none is passed over forever.
# The result can be large, and the server holds the locks until the client has read it.
CLAIM = """
{requests}, locked AS MATERIALIZED (
    SELECT request.*, b.* FROM requests AS request, LATERAL (
        SELECT * FROM (
            SELECT q.queue_key, q.head, q.tail, q.claim_token, q.due_at, q.xmin AS version
            FROM {queues} AS q
            WHERE {of_request} AND q.due_at BETWEEN request.earliest AND {now}
            ORDER BY q.due_at LIMIT request.max_deliveries FOR UPDATE SKIP LOCKED
        ) AS due LIMIT {max_queues}
    ) AS b
    WHERE request.earliest <= {now} AND ({is_queue_first}) IS NOT FALSE
        AND NOT request.is_paused AND NOT request.is_probing AND {few_queues}
), shares AS MATERIALIZED (
    SELECT wanted.*, row_number() OVER in_order AS place,
        max_deliveries + depth - sum(depth) OVER in_order AS remaining
    FROM (
        SELECT locked.*, locked.claim_token IS NULL AND {unchanged} AS is_free,
            CAST(LEAST(tail - head,
                1 + (max_deliveries - 1) / LEAST(breadth, count(*) OVER (PARTITION BY subscriber))
            ) AS integer) AS depth
        FROM locked
    ) AS wanted
    WINDOW in_order AS (PARTITION BY subscriber ORDER BY due_at, queue_key)
), candidates AS (
    SELECT share.subscriber, share.place, queued.*,
        bool_and(queued.id IS NOT NULL) OVER in_order AS is_reached,
        sum(queued.bytes) OVER in_order - queued.bytes AS earlier_bytes
    FROM shares AS share LEFT JOIN LATERAL (
        SELECT {claim_columns}, COALESCE(octet_length(payload), 0) AS bytes,
            seq = share.head + row_number() OVER in_queue - 1 AND bool_and(
                status <> 'FAILED' AND due_at <= {now} AND event_type = ANY (share.event_types)
                AND NOT {follows_unqueued_job}
            ) OVER in_queue AS is_runnable
        FROM {deliveries} AS o
        WHERE queue_key = share.queue_key AND seq >= share.head AND seq < share.head + share.depth
        WINDOW in_queue AS (ORDER BY seq ROWS UNBOUNDED PRECEDING)
        ORDER BY seq LIMIT GREATEST(share.remaining, 0)
    ) AS queued ON share.is_free AND queued.is_runnable
    WHERE share.remaining > 0
    WINDOW in_order AS (PARTITION BY share.subscriber ORDER BY share.place, queued.seq)
), taken AS MATERIALIZED (
    SELECT subscriber, place, {claim_columns} FROM candidates AS b
    WHERE is_reached AND earlier_bytes < {max_bytes} AND {few_queues}
), leased AS (
    UPDATE {queues} AS q
    SET claimed = b.claimed, claim_token = CAST(:claim_token AS text), due_at = {lease_end}
    FROM (SELECT queue_key, count(*) AS claimed FROM taken GROUP BY queue_key) AS b
    WHERE q.queue_key = ANY (ARRAY[b.queue_key])
), polled AS MATERIALIZED (
    SELECT request.subscriber, request.is_paused, request.is_probing, date_part('epoch', LEAST((
        SELECT q.due_at FROM {queues} AS q
        WHERE {of_request} AND q.due_at >= request.earliest
            AND q.queue_key NOT IN (SELECT queue_key FROM taken)
        ORDER BY q.due_at LIMIT 1
    ), request.first_job) - {now}) AS next_in
    FROM requests AS request
), result AS (
    SELECT * FROM polled LEFT JOIN taken USING (subscriber)
)"""

# Like CLAIM, for unqueued deliveries. It stops at an expired claim, and at a key that has a queue.
CLAIM_JOBS = """
{requests}, locked AS MATERIALIZED (
    SELECT request.subscriber AS owner, request.needs_queues, b.*
    FROM requests AS request, LATERAL (
        SELECT * FROM (
            SELECT q.id AS job_id, q.queue_key AS job_key, q.claim_token IS NULL AS is_unclaimed,
                q.claim_at AS job_due_at, COALESCE(octet_length(q.payload), 0) AS bytes
            FROM {deliveries} AS q
            WHERE {of_request} AND q.claim_at BETWEEN request.first_job AND {now}
            ORDER BY q.claim_at LIMIT request.max_deliveries FOR UPDATE SKIP LOCKED
        ) AS due LIMIT {max_queues}
    ) AS b
    WHERE request.first_job <= {now}
        AND (request.earliest <= {now} AND {is_queue_first}) IS NOT TRUE
        AND NOT request.is_paused AND NOT request.is_probing AND NULLIF(job_id, job_id) IS NULL
), ranked AS MATERIALIZED (
    SELECT owner, needs_queues, job_id, row_number() OVER in_order AS place,
        sum(bytes) OVER in_order - bytes < {max_bytes} AND bool_and(
            is_unclaimed AND (SELECT 1 FROM {queues} WHERE queue_key = job_key) IS NULL
        ) OVER in_order AS is_reached
    FROM locked WINDOW in_order AS (PARTITION BY owner ORDER BY job_due_at, job_id)
), taken AS (
    UPDATE {deliveries}
    SET claim_token = CASE WHEN NOT needs_queues THEN CAST(:claim_token AS text) END,
        claim_at = CASE WHEN NOT needs_queues THEN {lease_end} END,
        seq = CASE WHEN needs_queues THEN 0 ELSE seq END
    FROM ranked WHERE id = ANY (ARRAY[job_id]) AND is_reached
    RETURNING subscriber, place, needs_queues, {claim_columns}
), queued AS (
    INSERT INTO {queues} (queue_key, consumer_group, subscriber, event_type, head, tail, claimed,
        claim_token, due_at)
    SELECT queue_key, {group}, subscriber, event_type, 0, 1, 1, CAST(:claim_token AS text),
        {lease_end}
    FROM taken WHERE needs_queues
), polled AS MATERIALIZED (
    SELECT request.subscriber, request.is_paused, request.is_probing, date_part('epoch', LEAST((
        SELECT q.claim_at FROM {deliveries} AS q
        WHERE {of_request} AND q.claim_at >= request.first_job
            AND q.id NOT IN (SELECT id FROM taken)
        ORDER BY q.claim_at LIMIT 1
    ), request.earliest) - {now}) AS next_in
    FROM requests AS request
), result AS (
    SELECT * FROM polled LEFT JOIN taken USING (subscriber)
)"""

# The fence and the identity are those of a single completion; see ``deliveries.queues``. The CASE
# leaves the planner only the primary key.
COMPLETE = """
result AS (
    UPDATE {deliveries} AS d {set_done}
    FROM json_to_recordset(CAST(:batch AS json))
        AS b (place integer, id bigint, queue_key text, message_id text, takeovers integer),
    LATERAL (
        SELECT id FROM {deliveries} WHERE id = b.id AND CASE
            WHEN status IN ('DONE', 'SKIPPED', 'FAILED') THEN false
            ELSE (queue_key, message_id, takeovers) = (b.queue_key, b.message_id, b.takeovers) END
        FOR UPDATE SKIP LOCKED
    ) AS held
    WHERE d.id = ANY (ARRAY[held.id]) AND {has_current_plan} AND {few_queues}
    RETURNING b.place
)"""

# It looks for the first unfinished delivery, because a failover may have lost completions. A
# finished job needs no release, unless it has got a queue since its claim.
RELEASE = """
released AS MATERIALIZED (
    SELECT locked.queue_key, first.*
    FROM json_to_recordset(CAST(:batch AS json))
        AS b (queue_key text, claim_token text, subscriber text),
    LATERAL (
        SELECT q.queue_key, q.head, q.xmin AS version FROM {queues} AS q
        WHERE q.queue_key = b.queue_key AND q.claim_token = b.claim_token FOR UPDATE SKIP LOCKED
    ) AS locked
    LEFT JOIN LATERAL (
        SELECT d.seq, d.event_type, d.status, d.due_at FROM {deliveries} AS d
        WHERE d.queue_key = locked.queue_key AND d.seq >= locked.head ORDER BY d.seq LIMIT 1
    ) AS first ON true
    WHERE {has_current_plan} AND {few_queues} AND {unchanged} AND b.subscriber NOT IN (
        SELECT json_array_elements_text(CAST(depends_on AS json)) FROM {subscriptions}
        WHERE consumer_group = {group} AND depends_on <> '[]')
), deleted AS (
    DELETE FROM {queues} AS q USING released
    WHERE q.queue_key = ANY (ARRAY[released.queue_key]) AND released.seq IS NULL
    RETURNING q.queue_key
), rescheduled AS (
    UPDATE {queues} AS q
    SET head = released.seq, event_type = released.event_type, due_at = released.due_at,
        claimed = 0, claim_token = NULL
    FROM released
    WHERE q.queue_key = ANY (ARRAY[released.queue_key]) AND released.status = 'PENDING'
    RETURNING q.queue_key
), result AS (
    SELECT queue_key, true AS is_drained FROM deleted
    UNION ALL SELECT queue_key, false FROM rescheduled
    UNION ALL SELECT b.value, true FROM json_array_elements_text(CAST(:finished_jobs AS json)) AS b
    WHERE {has_current_plan} AND (SELECT 1 FROM {queues} WHERE queue_key = b.value) IS NULL
)"""

BOOK_TURN = """
WITH booked AS (
    INSERT INTO {table} AS t (consumer_group, subscriber, last_turn_at)
    VALUES (:group, :subscriber,
        {now} + make_interval(secs => :earliest) + make_interval(secs => :span))
    ON CONFLICT (consumer_group, subscriber) DO UPDATE
    SET last_turn_at = make_interval(secs => :span) + GREATEST(
        t.last_turn_at + make_interval(secs => :interval), {now} + make_interval(secs => :earliest))
    WHERE t.last_turn_at + make_interval(secs => :interval)
        <= {now} + make_interval(secs => :latest)
    RETURNING last_turn_at
)
SELECT (SELECT last_turn_at FROM booked),
    (SELECT last_turn_at FROM {table}
        WHERE consumer_group = CAST(:group AS varchar)
        AND subscriber = CAST(:subscriber AS varchar)),
    {now}
"""
