"""How long an outbox has had something to send, without sending anything."""

import datetime as dt
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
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
_MAX_SENT_ROWS = 1000


def with_progress(
    report: StatusReport, table: sa.Table, archive: sa.Table | None, connection: sa.Connection
) -> StatusReport:
    """Fill in ``failing_for``, ``send_error`` and ``idle_for``. It reads few SENT rows."""
    is_old = report.oldest_unsent_age >= STALLED_AFTER
    if not (is_old or report.blocked_aggregates):
        return report
    now = database_time(connection, table)
    history = table
    last_sent_at = _last_sent_at(connection, table)
    if (
        last_sent_at == _NEVER
        and archive is not None
        and if_readable(archive, connection) is not None
    ):
        history = archive
        last_sent_at = _last_sent_at(connection, archive)
    failure = report.blocked_aggregates and _failure(connection, table, history, last_sent_at)
    if failure:
        since, error = failure
        report = attrs.evolve(
            report, failing_for=max(now - since, dt.timedelta()), send_error=error
        )
    if is_old and now - last_sent_at >= STALLED_AFTER:
        idle_for = now - max(_due_since(connection, table, now), last_sent_at)
        if idle_for >= STALLED_AFTER:
            report = attrs.evolve(report, idle_for=idle_for)
    return report


def _newest_sent(connection: sa.Connection, table: sa.Table) -> sa.Select[Any]:
    sql = FilterSql(table, connection.dialect)
    row = table.c
    # Without the CASE, statistics from before any row was sent could lead to a table scan.
    is_sent = sa.case((row.status == OutboxStatus.SENT.value, 1), else_=0) != 0
    query = sa.select(row.sent_at).where(row.sent_at < sql.stored(UNCONFIRMED_AT), is_sent)
    return query.order_by(row.sent_at.desc())


def _last_sent_at(connection: sa.Connection, table: sa.Table) -> dt.datetime:
    sent_at = connection.scalar(_newest_sent(connection, table).limit(1))
    return _NEVER if sent_at is None else utc(sent_at)


def _last_published_at(connection: sa.Connection, table: sa.Table) -> dt.datetime:
    """Leave out the local jobs, which are still sent while the broker is down."""
    row = table.c
    query = _newest_sent(connection, table).add_columns(
        row.receipt, row.aggregate_type, row.event_type
    )
    for limit in (1, _MAX_SENT_ROWS):
        for sent in connection.execute(query.limit(limit)).all():
            is_job = sent.aggregate_type in (sent.event_type, TICK_AGGREGATE_TYPE)
            if not (is_job and sent.receipt == STORED_RECEIPT):
                return utc(sent.sent_at)
    return _NEVER


def _failure(
    connection: sa.Connection, table: sa.Table, history: sa.Table, last_sent_at: dt.datetime
) -> tuple[dt.datetime, str | None] | None:
    """Return since when sends fail without a success, and the latest error.

    The time of a row's first failure is not stored, so its age stands in for it.
    """
    sql = FilterSql(table, connection.dialect)
    row = table.c
    last_published_at = _last_published_at(connection, history)
    # An outage uses no attempts. Any other failure concerns only its own message, if another
    # message has been sent since it was stored.
    is_outage = (row.failures > row.attempts) & (row.claimed_at >= sql.stored(last_published_at))
    is_newer = row.created_at > sql.stored(last_sent_at)
    failing = sql.select(_OPEN).where(row.failures > 0, is_outage | is_newer)
    oldest = sa.func.min(row.created_at).over()
    query = failing.add_columns(oldest, row.last_error).order_by(row.claimed_at.desc())
    found = connection.execute(query.limit(1)).first()
    return None if found is None else (max(utc(found[0]), last_published_at), found.last_error)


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
