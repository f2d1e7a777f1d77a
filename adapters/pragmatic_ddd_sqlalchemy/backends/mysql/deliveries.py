"""MySQL's part of the general path for deliveries."""

import datetime as dt
from contextlib import AbstractContextManager

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import (
    COMPLETED_COLUMNS,
    DONE,
    FENCE,
    HAS_LATER_VERSION,
    INSERT_TURN,
    IDeliverySql,
    IWrites,
    idle_seconds,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.connections import begin_with_wait_timeout
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax
from pragmatic_ddd_sqlalchemy.durable.tables import QUEUE_INDEX

# FOR UPDATE reads the latest version of `t`, but does not apply to a subquery. Every change that
# adds a delivery or unblocks one also changes one of these columns.
_CHECK_SNAPSHOT = """
SELECT t.queue_key, NOT EXISTS (
    SELECT 1 FROM {table} AS seen WHERE seen.queue_key = t.queue_key
        AND seen.head = t.head AND seen.tail = t.tail AND seen.due_at <=> t.due_at
) AS is_outdated
FROM {keys} STRAIGHT_JOIN {table} AS t FORCE INDEX (PRIMARY) ON t.queue_key = b.queue_key
FOR UPDATE /*!80001 OF t */
"""

# At SERIALIZABLE, every read locks. The server reads no row if a constant condition is false.
_READS_CURRENT_ROWS = """CASE /*!80003 @@transaction_isolation */ /*M! @@tx_isolation */
WHEN 'READ-COMMITTED' THEN TRUE WHEN 'REPEATABLE-READ' THEN NOT :began_earlier ELSE FALSE END"""


class MySqlDeliverySql(IDeliverySql):
    """The delivery statements for MySQL and MariaDB."""

    has_later_version = HAS_LATER_VERSION.replace("{index}", f"FORCE INDEX ({QUEUE_INDEX})")
    session_name = "CONCAT_WS('/', CURRENT_USER(), CURRENT_ROLE(), DATABASE())"
    reads_current_rows = _READS_CURRENT_ROWS
    lock_last_turn = INSERT_TURN + "ON DUPLICATE KEY UPDATE last_turn_at = last_turn_at"

    def complete_batch(self, deliveries: sa.Table) -> str:
        return (
            f"UPDATE {MySqlSyntax().batch(deliveries, COMPLETED_COLUMNS)} "
            f"STRAIGHT_JOIN {{table}} AS t FORCE INDEX (PRIMARY) ON t.id = b.id {DONE} "
            f"WHERE t.queue_key = b.queue_key AND t.message_id = b.message_id AND {FENCE}"
        )

    def check_snapshot(self, queues: sa.Table) -> str:
        # A proxy may drop READ COMMITTED, so a snapshot can be older than a lock.
        return _CHECK_SNAPSHOT.replace("{keys}", MySqlSyntax().batch(queues, "queue_key"))

    def writes(self, lease: dt.timedelta) -> IWrites:
        return _Writes(lease)


class _Writes(IWrites):
    def __init__(self, lease: dt.timedelta) -> None:
        self._idle_seconds = idle_seconds(lease)

    def begin(self, connection: sa.Connection) -> AbstractContextManager[object]:
        return begin_with_wait_timeout(connection, self._idle_seconds)
