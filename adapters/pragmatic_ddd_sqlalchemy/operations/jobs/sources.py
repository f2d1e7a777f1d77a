"""The rows that a search reads: those with a payload, or those that may have an outcome.

Those for an outcome include every job that has it, and few others. ``OutcomeReader`` decides.
"""

import datetime as dt
import functools
from collections.abc import Callable, Collection
from typing import Any, cast

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, by_status
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.views import Outcome
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_Condition = sa.ColumnElement[bool] | sa.TextClause

_LOOKUP_COST = 5  # of looking up a row's deliveries, compared with only reading the row
_DELIVERY_STATUSES = {
    Outcome.FAILED: [DeliveryStatus.FAILED],
    Outcome.RETRYING: [DeliveryStatus.RETRYING],
    Outcome.RUNNING: [DeliveryStatus.PENDING, DeliveryStatus.RETRYING],
    Outcome.WAITING: [DeliveryStatus.PENDING],
    Outcome.SCHEDULED: [DeliveryStatus.PENDING],
    Outcome.CANCELLED: [DeliveryStatus.SKIPPED],
    Outcome.DONE: [DeliveryStatus.DONE],
}


@attrs.frozen(kw_only=True)
class Source:
    """A table to search.

    Attributes:
        key: The unique key that orders the search.
        select: Builds a query on the rows that count toward the search's limit.
        conditions: Further conditions for these rows.
        row_cost: How many times a row counts toward that limit.
    """

    table: sa.Table
    key: sa.ColumnElement[Any]
    select: Callable[..., sa.Select[Any]] = sa.select
    conditions: tuple[_Condition, ...] = ()
    is_received: bool = False
    row_cost: int = 1


@attrs.frozen(kw_only=True)
class Sources:
    """Returns sources by name, in the order in which events move, so that none is missed.

    In the queries, ``+ ""`` and ``+ 0`` keep the planner from using an index on that column.

    Attributes:
        timers: Provides the tables and the name of the outbox.
        group: The consumer group, or ``None`` for all.
        is_durable: Whether the durable tables can be read.
        reads_cancellations: Whether to search the cancelled timers too.
    """

    timers: TimerRows
    dialect: sa.Dialect
    group: str | None
    is_durable: bool
    reads_cancellations: bool

    def with_payloads(self) -> dict[str, Source]:
        """Return the timers, the outbox, and the unfinished events from other services."""
        outbox = self.timers.store.table
        if not self.is_durable:
            return {"outbox": self._outbox()}
        deliveries = self.timers.tables.deliveries
        is_not_in_outbox = ~sa.exists().where(outbox.c.message_id == deliveries.c.message_id)
        return {
            "timer": self._timers(),
            "outbox": self._outbox(),
            "delivery": self._deliveries(UNFINISHED, is_not_in_outbox, *self._in_group(deliveries)),
            **self._cancellations(),
        }

    def with_any_outcome(self) -> dict[str, Source]:
        """Like ``with_payloads``, but also with the finished deliveries that have no other row."""
        sources = self.with_payloads()
        if not self.is_durable:
            return sources
        outbox = self.timers.store.table
        deliveries = self.timers.tables.deliveries
        later = deliveries.alias("later")
        # Only the last delivery of an event, so that no later page repeats it.
        conditions = (
            *self._in_group(deliveries),
            _has_none(outbox, outbox.c.message_id == deliveries.c.message_id),
            _has_none(
                later,
                later.c.message_id == deliveries.c.message_id,
                later.c.id + 0 > deliveries.c.id,
                *self._in_group(later),
            ),
        )
        sources["delivery"] = Source(table=deliveries, key=deliveries.c.id, conditions=conditions)
        return sources

    def with_outcome(
        self, outcome: Outcome, where: MessageFilter, now: dt.datetime
    ) -> dict[str, Source]:
        """Return the rows that can give a job or event this outcome."""
        sources = self._of_outbox(outcome)
        if not self.is_durable:
            return sources
        if outcome in (Outcome.RETRYING, Outcome.SCHEDULED):
            has_error = self.timers.tables.timers.c.last_error.is_not(None)
            is_retried = has_error if outcome is Outcome.RETRYING else sa.true()
            sources = {"timer": self._timers(is_retried), **sources}
        if outcome in _DELIVERY_STATUSES:
            sources["delivery"] = self._of_deliveries(outcome, where, now)
        if outcome is Outcome.CANCELLED:
            sources = self._cancellations() | sources
        return sources

    def _of_outbox(self, outcome: Outcome) -> dict[str, Source]:
        outbox = self.timers.store.table
        columns = outbox.c
        sql = FilterSql(outbox, self.dialect)
        unconfirmed_at = sql.stored(UNCONFIRMED_AT)
        unsent = MessageFilter(statuses=[OutboxStatus.PENDING, OutboxStatus.PROCESSING])

        def indexed(rows: MessageFilter, *conditions: _Condition) -> Source:
            select = functools.partial(sql.select, rows)
            return Source(table=outbox, key=columns.id + 0, select=select, conditions=conditions)

        def select_unconfirmed(*selected: sa.ColumnElement[Any]) -> sa.Select[Any]:
            query = sa.select(*selected).where(columns.sent_at == unconfirmed_at)
            operations = backend_of(self.dialect).operations
            return operations.by_outbox_index(query, outbox, "ended", self.dialect)

        match outcome:
            case Outcome.FAILED:
                return {"outbox": indexed(MessageFilter(statuses=[OutboxStatus.FAILED]))}
            case Outcome.RETRYING:
                return {"outbox": indexed(unsent, columns.last_error.is_not(None))}
            case Outcome.WAITING:
                waiting = indexed(unsent, self._lacks_delivery())
                unconfirmed = attrs.evolve(waiting, select=select_unconfirmed)
                return {"outbox": waiting, "unconfirmed": unconfirmed}
            case Outcome.PUBLISHED:
                is_sent = columns.sent_at < unconfirmed_at
                sent = self._outbox(is_sent, self._lacks_delivery())
                return {"outbox": attrs.evolve(sent, row_cost=_LOOKUP_COST)}
            case Outcome.CANCELLED:
                is_skipped = columns.status == OutboxStatus.SKIPPED.value
                return {"outbox": self._outbox(is_skipped, columns.receipt.is_(None))}
        return {}

    def _lacks_delivery(self) -> _Condition:
        """Return whether an outbox row has reached no group, or not each of its subscribers'."""
        if not self.is_durable:
            return sa.true()
        outbox = self.timers.store.table
        deliveries = self.timers.tables.deliveries
        subscriptions = self.timers.tables.subscriptions
        of_row = deliveries.c.message_id == outbox.c.message_id
        has_reached_none = _has_none(deliveries, of_row, *self._in_group(deliveries))
        if self.group is not None:
            return has_reached_none
        of_subscription = deliveries.c.consumer_group == subscriptions.c.consumer_group
        return has_reached_none | ~_has_none(
            subscriptions,
            subscriptions.c.event_type == outbox.c.event_type,
            _has_none(deliveries, of_row, of_subscription),
        )

    def _of_deliveries(self, outcome: Outcome, where: MessageFilter, now: dt.datetime) -> Source:
        """Return only the last candidate of each job, so that no later page repeats it."""
        deliveries = self.timers.tables.deliveries
        statuses = _DELIVERY_STATUSES[outcome]
        later = deliveries.alias("later")
        is_last = _has_none(
            later,
            later.c.message_id == deliveries.c.message_id,
            later.c.id + 0 > deliveries.c.id,
            (later.c.status + "").in_(list(map(str, statuses))),
            *self._delivery_conditions(later, outcome, now),
            *FilterSql(cast("sa.Table", later), self.dialect).conditions(where),
        )
        conditions = (*self._delivery_conditions(deliveries, outcome, now), is_last)
        if outcome is not Outcome.DONE:
            return self._deliveries(statuses, *conditions)
        # Most rows are done, so the primary key finds a page sooner than sorting them would.
        is_done = deliveries.c.status + "" == DeliveryStatus.DONE.value
        return Source(table=deliveries, key=deliveries.c.id, conditions=(is_done, *conditions))

    def _delivery_conditions(
        self, deliveries: sa.FromClause, outcome: Outcome, now: dt.datetime
    ) -> list[_Condition]:
        queues = self.timers.tables.queues
        is_due = deliveries.c.due_at <= backend_of(self.dialect).operations.comparable_time(now)
        is_claimed = deliveries.c.claim_token.is_not(None) | ~_has_none(
            queues,
            queues.c.queue_key == deliveries.c.queue_key,
            queues.c.head + queues.c.claimed > deliveries.c.seq,
        )
        condition = {
            Outcome.RUNNING: is_claimed,
            Outcome.WAITING: is_due,
            Outcome.SCHEDULED: ~is_due,
        }.get(outcome, sa.true())
        return [*self._in_group(deliveries), condition]

    def _timers(self, *conditions: _Condition) -> Source:
        timers = self.timers.tables.timers
        is_event = (timers.c.kind + "").in_([TimerKind.EVENT.value, TimerKind.TIMEOUT.value])
        # A timeout that has fired is found by its delivery.
        is_pending = is_event & timers.c.fire_at.is_not(None)
        return Source(
            table=timers,
            key=timers.c.message_id,
            conditions=(is_pending, timers.c.outbox == self.timers.outbox, *conditions),
        )

    def _cancellations(self) -> dict[str, Source]:
        if not self.reads_cancellations:
            return {}
        table = self.timers.cancellations.table
        is_own = table.c.outbox + "" == self.timers.outbox
        return {"cancelled": Source(table=table, key=table.c.message_id, conditions=(is_own,))}

    def _outbox(self, *conditions: _Condition) -> Source:
        outbox = self.timers.store.table
        return Source(table=outbox, key=outbox.c.id, conditions=conditions)

    def _deliveries(self, statuses: Collection[str], *conditions: _Condition) -> Source:
        deliveries = self.timers.tables.deliveries
        return Source(
            table=deliveries,
            key=deliveries.c.id + 0,  # along the primary key, it would read the other statuses
            select=functools.partial(by_status, deliveries, statuses),
            conditions=conditions,
            is_received=True,
        )

    def _in_group(self, deliveries: sa.FromClause) -> list[_Condition]:
        return [] if self.group is None else [deliveries.c.consumer_group == self.group]


def _has_none(table: sa.FromClause, *conditions: _Condition) -> sa.ColumnElement[bool]:
    """Return a lookup for each outer row. NOT EXISTS could be planned as a scan of ``table``."""
    query = sa.select(sa.literal_column("1", sa.Integer)).select_from(table).where(*conditions)
    return query.correlate_except(table).limit(1).scalar_subquery().is_(None)
