"""Compares the deliveries of two subscribers before they are merged."""

from typing import Any

import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.operations.moving.names import SubscriberKey, belongs_to

_DONE = DeliveryStatus.DONE.value


class Overlap:
    """The events that are stored for both the source and the target. It only reads."""

    def __init__(
        self,
        connection: sa.Connection,
        tables: DurableTables,
        source: SubscriberKey,
        target: SubscriberKey,
    ) -> None:
        self._connection = connection
        self._tables = tables
        self._source = source
        self._target = target
        self._old = tables.deliveries.c
        self._new = tables.deliveries.alias("target").c

    def count_dropped(self) -> int:
        """Count the source's unfinished events that the target has finished."""
        return self._count(self._old.seq.is_not(None), self._new.seq.is_(None))

    def ran_side_by_side(self) -> bool:
        """Return whether the target has also handled the first event that the source handled.

        After an early deploy, the new name lacks the old name's earlier events.
        """
        subscriptions = self._tables.subscriptions
        target_types = sa.select(subscriptions.c.event_type).where(
            belongs_to(subscriptions, [self._target])
        )
        first = sa.select(sa.func.min(self._old.id)).where(
            self._old.status == _DONE,
            belongs_to(self._tables.deliveries, [self._source]),
            self._old.event_type.in_(target_types),
        )
        first_id = self._connection.scalar(first)
        return self._count(self._old.id == first_id, self._new.status == _DONE) > 0

    def check_ids(self) -> None:
        """Raise ``SubscriptionError`` if an unfinished event would be mistaken for a duplicate."""
        old = self._old
        new = self._new
        query = self._pairs(old.message_id, new.seq).where(
            old.seq.is_not(None) | new.seq.is_not(None),
            (old.event_type != new.event_type) | (old.aggregate_id != new.aggregate_id),
        )
        if conflict := self._connection.execute(query.limit(1)).first():
            owner = self._source if conflict.seq is None else self._target
            raise SubscriptionError(
                f"{self._source} and {self._target} have different events with the id "
                f"{conflict.message_id}: let {owner} handle its event, or skip it"
            )

    def _count(self, *where: sa.ColumnElement[bool]) -> int:
        query = self._pairs(sa.func.count()).where(*where)
        return int(self._connection.execute(query).scalar_one())

    def _pairs(self, *columns: sa.ColumnElement[Any]) -> sa.Select[Any]:
        return sa.select(*columns).where(
            belongs_to(self._tables.deliveries, [self._source]),
            self._new.message_id == self._old.message_id,
            self._new.consumer_group == self._target.consumer_group,
            self._new.subscriber == self._target.subscriber,
        )
