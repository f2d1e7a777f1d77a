"""Whether a subscriber's workers run, but finish none of its due work, as in a crash loop.

Each start of a worker is a heartbeat, so only a success shows that it makes progress.
"""

import datetime as dt
from collections.abc import Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.held_aggregates import HeldAggregate

STALLED_AFTER = dt.timedelta(minutes=5)
_MILLISECOND = dt.timedelta(milliseconds=1)


@attrs.frozen
class StallCheck:
    """Examines one subscriber. It sends statements only if some of its work is old."""

    connection: sa.Connection
    sql: SubscriberSql
    group: Group
    outbox: sa.Table | None

    def is_stalled(
        self,
        *,
        pending_age: dt.timedelta | None,
        outbox_age: dt.timedelta,
        held: Sequence[HeldAggregate],
        has_rate_limit: bool,
    ) -> bool:
        """Return the result, given the ages of its oldest unsent and pending events, if any."""
        name = self.sql.name
        # That age does not include the longest delay, which may belong to another event name.
        longest_delay = self.group.longest_delay(name)
        may_be_overdue = pending_age is not None and pending_age + longest_delay > STALLED_AFTER
        if not (may_be_overdue or outbox_age > STALLED_AFTER) or not self.group.is_active(name):
            return False
        ages = self.group.times_since_served()
        has_run = any(age < STALLED_AFTER for (served, _), age in ages.items() if served == name)
        if not has_run or any(map(_is_long_call, held)) or self._has_succeeded():
            return False
        if may_be_overdue and self._has_overdue(has_rate_limit=has_rate_limit):
            return True
        return outbox_age > STALLED_AFTER and self._is_outbox_idle()

    def _has_succeeded(self) -> bool:
        status_at = self.sql.tables.deliveries.c.status_at
        done = self.sql.select([DeliveryStatus.DONE], status_at)
        return self._exists(done.where(status_at >= self._ago(STALLED_AFTER)))

    def _has_overdue(self, *, has_rate_limit: bool) -> bool:
        """Return whether a delivery has waited that long for nothing but a worker."""
        table = self.sql.tables.deliveries
        delivery = table.c
        queue = self.sql.tables.queues.c
        since = self._ago(STALLED_AFTER)
        stored_before = [
            (delivery.event_type == row["event_type"])
            & (delivery.status_at <= self._ago(STALLED_AFTER + row["delay_ms"] * _MILLISECOND))
            for row in self.group.rows
            if row["subscriber"] == self.sql.name
        ]
        is_pending = delivery.status == DeliveryStatus.PENDING.value
        is_next = sa.exists().where(
            queue.queue_key == delivery.queue_key,
            # The head lags behind while a queue is claimed.
            (delivery.seq == queue.head) | (delivery.seq < queue.head + queue.claimed),
        )
        query = self.sql.select([DeliveryStatus.PENDING, DeliveryStatus.RETRYING], delivery.id)
        query = query.where(
            delivery.status_at <= since,
            sa.or_(*stored_before),
            delivery.due_at <= self._ago(dt.timedelta()),
            is_pending | (delivery.due_at <= since),
            is_next,
        )
        if has_rate_limit:  # the limit is not stored, so any wait could be for a turn
            query = query.where(delivery.takeovers > 1)
        dependents = self.group.dependents()
        if dependencies := [name for name in dependents if self.sql.name in dependents[name]]:
            other = table.alias("dependency").c
            has_waited = sa.exists().where(
                other.message_id == delivery.message_id,
                other.consumer_group == self.group.name,
                other.subscriber.in_(dependencies),
                other.seq.is_not(None) | (other.status_at > since),
            )
            query = query.where(~has_waited)
        return self._exists(query)

    def _is_outbox_idle(self) -> bool:
        """A relay that sends other events only has a backlog."""
        if self.outbox is None:
            return False
        sent = MessageFilter(
            statuses=[OutboxStatus.SENT], sent_since=self.group.now - STALLED_AFTER
        )
        sql = FilterSql(self.outbox, self.connection.dialect)
        return not self._exists(sql.select(sent, self.outbox.c.sent_at))

    def _ago(self, age: dt.timedelta) -> object:
        return backend_of(self.connection.dialect).operations.comparable_time(self.group.now - age)

    def _exists(self, query: "sa.Select[Any]") -> bool:
        return self.connection.execute(query.limit(1)).first() is not None


def _is_long_call(held: HeldAggregate) -> bool:
    """A process of 0.3.0 does not record the time of its claim."""
    return not held.is_expired and (held.age is None or held.age >= STALLED_AFTER)
