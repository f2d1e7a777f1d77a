"""Selects the deliveries of one subscriber by their status, or by ``latest_only``."""

from collections.abc import Collection
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import ClaimRequest, DeliveryStatus
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX, DurableTables

BLOCKING = (DeliveryStatus.FAILED, DeliveryStatus.RETRYING)
UNFINISHED = (*BLOCKING, DeliveryStatus.PENDING)
FINISHED = (DeliveryStatus.DONE, DeliveryStatus.SKIPPED)


@attrs.frozen
class SubscriberSql:
    """Builds queries on the rows of one subscriber."""

    tables: DurableTables
    group: str
    name: str

    def owns(self, table: sa.Table) -> sa.ColumnElement[bool]:
        """Return the condition for its rows in any of the tables."""
        return (table.c.consumer_group == self.group) & (table.c.subscriber == self.name)

    def select(
        self, statuses: Collection[str], *columns: sa.ColumnElement[Any]
    ) -> "sa.Select[*tuple[Any, ...]]":
        """Return a query for columns of its deliveries in these statuses."""
        table = self.tables.deliveries
        return by_status(table, statuses, *columns).where(self.owns(table))


def by_status(
    table: sa.Table, statuses: Collection[str], *columns: sa.ColumnElement[Any]
) -> "sa.Select[*tuple[Any, ...]]":
    """Return a query for columns of the deliveries in these statuses."""
    query = sa.select(*columns).where(table.c.status.in_(sorted(map(str, statuses))))
    return force_index(query, table, STATUS_INDEX)


def can_be_superseded(deliveries: sa.Table, request: ClaimRequest) -> sa.ColumnElement[bool]:
    """Return the condition that ``latest_only`` applies to a delivery.

    An enqueued job must run, even if it has the class and the key of a cron job.
    """
    unrestricted = set(request.latest_only) - {job_name for job_name, _ in request.ticks_only}
    tick = is_tick(deliveries, request)
    return tick | deliveries.c.event_type.in_(sorted(unrestricted)) if unrestricted else tick


def is_tick(deliveries: sa.Table, request: ClaimRequest) -> sa.ColumnElement[bool]:
    """Return the condition that a delivery is a tick of one of the subscriber's cron jobs."""
    if not request.schedules:
        return sa.false()
    return sa.and_(
        deliveries.c.aggregate_type == TICK_AGGREGATE_TYPE,
        deliveries.c.aggregate_id.in_(sorted(request.schedules)),
        *(deliveries.c.event_type != name for name in sorted(request.never_ticks)),
    )
