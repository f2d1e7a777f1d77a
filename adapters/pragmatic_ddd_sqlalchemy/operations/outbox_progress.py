"""How long an outbox has had something to send, without sending anything."""

import datetime as dt

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.stalls import STALLED_AFTER
from pragmatic_ddd_sqlalchemy.operations.status import StatusReport
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

_OPEN = MessageFilter(statuses=[OutboxStatus.PENDING, OutboxStatus.PROCESSING])
_UNSENT = MessageFilter(statuses=[*_OPEN.statuses, OutboxStatus.FAILED])
_NEVER = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


def with_progress(
    report: StatusReport, table: sa.Table, archive: sa.Table | None, connection: sa.Connection
) -> StatusReport:
    """Fill in ``failing_for``, ``send_error`` and ``idle_for``. It reads one SENT row at most."""
    is_old = report.oldest_unsent_age >= STALLED_AFTER
    if not (is_old or report.blocked_aggregates):
        return report
    now = database_time(connection, table)
    last_sent_at = _last_sent_at(connection, table)
    if (
        last_sent_at == _NEVER
        and archive is not None
        and if_readable(archive, connection) is not None
    ):
        last_sent_at = _last_sent_at(connection, archive)
    if report.blocked_aggregates and (failure := _failure(connection, table, last_sent_at)):
        stored_at, error = failure
        failing_for = max(now - max(stored_at, last_sent_at), dt.timedelta())
        report = attrs.evolve(report, failing_for=failing_for, send_error=error)
    if is_old and now - last_sent_at >= STALLED_AFTER:
        idle_for = now - max(_due_since(connection, table, now), last_sent_at)
        if idle_for >= STALLED_AFTER:
            report = attrs.evolve(report, idle_for=idle_for)
    return report


def _last_sent_at(connection: sa.Connection, table: sa.Table) -> dt.datetime:
    sql = FilterSql(table, connection.dialect)
    row = table.c
    # Without the CASE, statistics from before any row was sent could lead to a table scan.
    is_sent = sa.case((row.status == OutboxStatus.SENT.value, 1), else_=0) != 0
    query = sa.select(row.sent_at).where(row.sent_at < sql.stored(UNCONFIRMED_AT), is_sent)
    sent_at = connection.scalar(query.order_by(row.sent_at.desc()).limit(1))
    return _NEVER if sent_at is None else utc(sent_at)


def _failure(
    connection: sa.Connection, table: sa.Table, last_sent_at: dt.datetime
) -> tuple[dt.datetime, str | None] | None:
    """Return when the oldest failing row was stored, and the latest error.

    The time of a row's first failure is not stored, so its age stands in for it.
    """
    sql = FilterSql(table, connection.dialect)
    row = table.c
    last_success = sql.stored(last_sent_at)
    # An outage uses no attempts. Any other failure concerns only its own message, if another
    # message has been sent since it was stored.
    is_outage = (row.failures > row.attempts) & (row.claimed_at >= last_success)
    failing = sql.select(_OPEN).where(row.failures > 0, is_outage | (row.created_at > last_success))
    oldest = sa.func.min(row.created_at).over()
    query = failing.add_columns(oldest, row.last_error).order_by(row.claimed_at.desc())
    found = connection.execute(query.limit(1)).first()
    return None if found is None else (utc(found[0]), found.last_error)


def _due_since(connection: sa.Connection, table: sa.Table, now: dt.datetime) -> dt.datetime:
    """Return since when a row has waited for nothing but a sender, or ``now`` if none has."""
    sql = FilterSql(table, connection.dialect)
    row = table.c
    # A relay in a crash loop keeps moving the due time of the rows that it claims.
    is_due = (row.status == OutboxStatus.PROCESSING.value) | (row.due_at <= sql.stored(now))
    # A resent row has a receipt, and its age does not say how long it has waited.
    stored_at = sa.func.min(sa.case((is_due & row.receipt.is_(None), row.created_at)))
    retry_at = sa.func.max(sa.case((row.failures > 0, row.due_at)))
    dead_letters = sa.func.count(sa.case((row.status == OutboxStatus.FAILED.value, 1)))
    aggregates = (
        sql.select(_UNSENT, sa.func.coalesce(retry_at, stored_at).label("due_since"))
        .group_by(row.aggregate_type, row.aggregate_id)
        .having(dead_letters == 0)
        .subquery()
    )
    due_since = connection.scalar(sa.select(sa.func.min(aggregates.c.due_since)))
    return now if due_since is None else utc(due_since)
