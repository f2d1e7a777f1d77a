"""Whether a subscriber's workers run, but finish none of its due work, as in a crash loop.

Each start of a worker is a heartbeat, so only a success shows that it makes progress.

A subscriber has stalled if, for five minutes, work has been due and a worker has run without a
success. It has not stalled if it is paused, or if one call has been running for all that time.
"""

import datetime as dt
from collections.abc import Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.operations.held_aggregates import HeldAggregate

STALLED_AFTER = dt.timedelta(minutes=5)
_MILLISECOND = dt.timedelta(milliseconds=1)


@attrs.frozen
class StallCheck:
    """Examines one subscriber. It sends statements only if some of its work is old."""

    connection: sa.Connection
    sql: SubscriberSql
    group: Group
    held: Sequence[HeldAggregate]

    def is_stalled(self, *, pending_age: dt.timedelta | None, has_rate_limit: bool) -> bool:
        """Return the result, given the age of its oldest pending event, if any."""
        # That age does not include the longest delay, which may belong to another event name.
        longest_delay = self.group.longest_delay(self.sql.name)
        if pending_age is None or pending_age + longest_delay <= STALLED_AFTER:
            return False
        return self._runs_without_success() and self._has_overdue(has_rate_limit=has_rate_limit)

    def waits_for_outbox(self, outbox_age: dt.timedelta) -> bool:
        """Return whether its workers finish nothing while it has old events in the outbox."""
        return outbox_age > STALLED_AFTER and self._runs_without_success()

    def _runs_without_success(self) -> bool:
        name = self.sql.name
        if not self.group.is_active(name):
            return False
        ages = self.group.times_since_served()
        has_run = any(age < STALLED_AFTER for (served, _), age in ages.items() if served == name)
        return has_run and not any(map(_is_long_call, self.held)) and not self._has_succeeded()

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

    def _ago(self, age: dt.timedelta) -> object:
        return backend_of(self.connection.dialect).operations.comparable_time(self.group.now - age)

    def _exists(self, query: "sa.Select[Any]") -> bool:
        return self.connection.execute(query.limit(1)).first() is not None


def _is_long_call(held: HeldAggregate) -> bool:
    """A process of 0.3.0 does not record the time of its claim."""
    return not held.is_expired and (held.age is None or held.age >= STALLED_AFTER)
