"""PostgreSQL's part of the general path for deliveries."""

import datetime as dt
import time

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import (
    COMPLETED_COLUMNS,
    DONE,
    FENCE,
    INSERT_TURN,
    IS_LISTED,
    IDeliverySql,
    IWrites,
    idle_seconds,
)
from pragmatic_ddd_sqlalchemy.backends.postgresql.delivery_sql import HAS_LATER_VERSION
from pragmatic_ddd_sqlalchemy.backends.postgresql.suspension import (
    suspension_limit,
    terminate_suspended,
)
from pragmatic_ddd_sqlalchemy.backends.postgresql.syntax import PostgreSqlSyntax

# The tables grow and shrink faster than their statistics, and every statement has an index.
_DISABLED = ("enable_seqscan", "enable_bitmapscan", "enable_hashjoin", "enable_mergejoin", "jit")


class PostgreSqlDeliverySql(IDeliverySql):
    """The delivery statements for PostgreSQL.

    Each write transaction restricts the planner to index scans.
    """

    has_later_version = HAS_LATER_VERSION
    session_name = "concat(current_user, '/', current_schema())"
    reads_current_rows = (
        "(NOT :began_earlier OR current_setting('transaction_isolation') LIKE 'read %')"
    )
    lock_last_turn = (
        INSERT_TURN
        + "ON CONFLICT (consumer_group, subscriber) DO UPDATE SET subscriber = excluded.subscriber"
    )

    def complete_batch(self, deliveries: sa.Table) -> str:
        batch = PostgreSqlSyntax().batch(deliveries, COMPLETED_COLUMNS)
        return (
            f"UPDATE {{table}} {DONE} WHERE id = ANY (ARRAY(SELECT b.id FROM {batch})) "
            f"AND {IS_LISTED.format(batch)} AND {FENCE}"
        )

    def writes(self, lease: dt.timedelta) -> IWrites:
        return _Writes(lease)


class _Writes(IWrites):
    def __init__(self, lease: dt.timedelta) -> None:
        self._idle_seconds = idle_seconds(lease)
        settings = dict.fromkeys(_DISABLED, "off")
        settings["idle_in_transaction_session_timeout"] = f"{self._idle_seconds}s"
        calls = (f"set_config('{name}', '{value}', true)" for name, value in settings.items())
        self._opening = f"SELECT {', '.join(calls)}, {suspension_marker(lease)}"
        self._terminate_at = 0.0

    def open(self, connection: sa.Connection) -> None:
        if (now := time.monotonic()) >= self._terminate_at:
            self._terminate_at = now + self._idle_seconds / 2
            terminate_suspended(connection)
        connection.exec_driver_sql(self._opening)


def suspension_marker(lease: dt.timedelta) -> str:
    """Return the call that lets others terminate a session whose client is suspended."""
    return suspension_limit(2 * idle_seconds(lease))  # its own process would have given up
