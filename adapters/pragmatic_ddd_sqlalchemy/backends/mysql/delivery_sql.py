"""MySQL and MariaDB statements for ``single_event``, ``finished_calls`` and ``drained_queues``.

To store an event, lists are written out with numbered parameters, so a text depends on their
lengths. A JSON batch of deliveries would need INSERT ... SELECT, which takes a table lock for the
auto-increment column on MariaDB.
"""

from collections.abc import Iterable, Mapping, Sequence

from pragmatic_ddd_sqlalchemy.backends.mysql.outbox import FRAGMENTS
from pragmatic_ddd_sqlalchemy.primitives.sql import render

SUBSCRIPTION_COLUMNS = ("subscriber", "event_type", "delay_ms", "is_ordered", "depends_on")

# The rows to store have their times as offsets from the epoch.
_FROM_NOW = "UTC_TIMESTAMP(6) + INTERVAL TIMESTAMPDIFF(MICROSECOND, '1970-01-01', {}) MICROSECOND"
_TIME_COLUMNS = ("created_at", "due_at", "status_at")

# The condition does not depend on `b`, so it holds for all queues or for none. At READ COMMITTED,
# its subqueries read a snapshot. At higher levels they would take locks, so IF keeps them from
# running there.
_RESERVE = """
INSERT INTO {queues} ({columns})
SELECT {values} FROM {new_queues}
WHERE IF({is_read_committed}, (
    SELECT COUNT(*) = {subscription_count} AND MIN((
        {subscription_columns}, s.is_paused <> 0 OR s.probe_at IS NOT NULL) IN ({expected}))
    FROM {subscriptions} AS s
    WHERE s.consumer_group = :group
        AND (s.event_type = :event_type OR s.is_paused <> 0 OR s.probe_at IS NOT NULL)
) AND (
    SELECT 1 FROM {deliveries} AS d FORCE INDEX ({message_index})
    WHERE d.message_id IN ({possible_ids}) AND d.consumer_group = :group LIMIT 1
) IS NULL {is_first_send} {is_not_late}, FALSE)
ON DUPLICATE KEY UPDATE tail = {queues}.tail + b.tail
"""
# A resend keeps the receipt of the first send.
_IS_FIRST_SEND = (
    "AND (SELECT o.receipt FROM {outbox} AS o WHERE o.message_id = :message_id) IS NULL"
)
# It reads the same delivery as ``durable.late_events``, which decides in case of doubt. The key
# is a constant here, so MariaDB would sort the whole queue if ORDER BY included it.
_IS_NOT_LATE = """AND (
    SELECT d.aggregate_version > :aggregate_version AND d.message_id > :message_id
    FROM {deliveries} AS d FORCE INDEX ({queue_index}) WHERE d.queue_key = :queue_key_#
    ORDER BY d.seq DESC, d.id DESC LIMIT 1
) IS NOT TRUE"""

_INSERT = "INSERT INTO {deliveries} ({columns}) VALUES {rows}"

# An UPDATE cannot skip locked rows, but a derived table can. LIMIT keeps it from being merged.
COMPLETE = """
UPDATE (
    SELECT t.id
    FROM {finished} STRAIGHT_JOIN {table} AS t FORCE INDEX (PRIMARY) ON t.id = b.id
    WHERE t.queue_key = b.queue_key AND t.message_id = b.message_id AND t.takeovers = b.takeovers
        AND t.status NOT IN ('DONE', 'SKIPPED', 'FAILED')
    LIMIT :count FOR UPDATE /*!80001 OF t */ SKIP LOCKED
) AS held
STRAIGHT_JOIN {table} AS d FORCE INDEX (PRIMARY) ON d.id = held.id {set_done}
"""

# NULL sorts first, so a queue's last index entry has a position unless all are finished. A finished
# job usually has no queue row, and its `head` is then NULL.
FIND_DRAINED = """
SELECT b.queue_key, b.claim_token, t.head, t.tail
FROM {claims} LEFT JOIN {table} AS t FORCE INDEX (PRIMARY) ON t.queue_key = b.queue_key
WHERE t.queue_key IS NULL OR t.claim_token = b.claim_token AND (
    SELECT d.seq FROM {deliveries} AS d FORCE INDEX ({queue_index}) WHERE d.queue_key = t.queue_key
    ORDER BY d.queue_key DESC, d.seq DESC, d.id DESC LIMIT 1
) IS NULL
"""
# It skips locked rows as ``COMPLETE`` does.
DELETE_DRAINED = """
DELETE q FROM (
    SELECT t.queue_key
    FROM {drained} STRAIGHT_JOIN {table} AS t FORCE INDEX (PRIMARY) ON t.queue_key = b.queue_key
    WHERE t.claim_token = b.claim_token AND t.head = b.head AND t.tail = b.tail
    LIMIT :count FOR UPDATE /*!80001 OF t */ SKIP LOCKED
) AS unchanged
STRAIGHT_JOIN {table} AS q FORCE INDEX (PRIMARY) ON q.queue_key = unchanged.queue_key
"""


def reserve_text(
    columns: Sequence[str],
    *,
    queue_count: int,
    subscription_count: int,
    id_count: int,
    has_outbox: bool,
) -> str:
    """Return the upsert of an event's queues, which changes nothing unless the event is ordinary.

    The caller replaces ``{new_queues}``, the indexes and the tables.
    """
    subscription = ", ".join(f":{name}_#" for name in (*SUBSCRIPTION_COLUMNS, "is_paused"))
    fragments = {
        "columns": ", ".join(columns),
        "values": ", ".join(_value(name, f"b.{name}") for name in columns),
        "is_read_committed": FRAGMENTS["is_read_committed"],
        "subscription_count": str(subscription_count),
        "subscription_columns": ", ".join(f"s.{name}" for name in SUBSCRIPTION_COLUMNS),
        "expected": _repeated(f"({subscription})", subscription_count),
        "possible_ids": _repeated(":possible_id_#", id_count),
        "is_first_send": _IS_FIRST_SEND if has_outbox else "",
        "is_not_late": _repeated(_IS_NOT_LATE, queue_count, " "),
    }
    return render(_RESERVE, fragments).text


def insert_text(columns: Sequence[str], row_count: int) -> str:
    """Return the INSERT of deliveries."""
    values = ", ".join(_value(name, f":{name}_#") for name in columns)
    fragments = {"columns": ", ".join(columns), "rows": _repeated(f"({values})", row_count)}
    return render(_INSERT, fragments).text


def numbered(rows: Iterable[Mapping[str, object]]) -> dict[str, object]:
    """Return the parameters for a list of rows."""
    return {
        f"{name}_{index}": value for index, row in enumerate(rows) for name, value in row.items()
    }


def _value(column: str, source: str) -> str:
    return _FROM_NOW.format(source) if column in _TIME_COLUMNS else source


def _repeated(text: str, count: int, separator: str = ", ") -> str:
    return separator.join(text.replace("#", str(index)) for index in range(count))
