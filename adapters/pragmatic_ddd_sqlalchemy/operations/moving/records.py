"""Records where a subscriber's work has gone, so that the previous release does not start.

It would register the old name again, and handle new events ahead of the backlog. The records are
rows of the timers table, which every application can read. They never fire, and belong to no
outbox::

    owner_key                       a hash of the former group
    name                            the former subscriber name
    aggregate_type, aggregate_id    the present group and subscriber name
    due_at                          when the former name may be used again
"""

import datetime as dt
import shlex
from collections.abc import Collection, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, hashed_key
from pragmatic_ddd_sqlalchemy.operations.moving.names import SubscriberKey, belongs_to
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

# A stored format: see ADR 0040.
_MARKER = "(moved subscriber)"
_RESERVED_FOR = dt.timedelta(days=30)


@attrs.frozen
class MoveRecords:
    """Reads and writes the records in the caller's transaction."""

    connection: sa.Connection
    tables: DurableTables

    def lock_groups(self, groups: Collection[str]) -> None:
        """Lock the groups' subscriptions. A move holds this lock, and a start waits for it."""
        table = self.tables.subscriptions
        query = sa.select(table.c.subscriber).where(table.c.consumer_group.in_(groups))
        self.connection.execute(query.order_by(*table.primary_key).with_for_update()).all()

    def write(self, targets: Mapping[SubscriberKey, SubscriberKey]) -> None:
        """Record the new key of each subscriber."""
        table = self.tables.timers
        now = database_time(self.connection, table)
        for source, target in targets.items():
            for key in (source, target):
                self.connection.execute(sa.delete(table).filter_by(**_primary_key(key)))
            # The names from before an earlier move stay reserved too.
            earlier = sa.update(table).filter_by(message_id=_MARKER, **_destination(source))
            self.connection.execute(earlier.values(_destination(target)))
            record = sa.insert(table).values(
                **_primary_key(source),
                **dict.fromkeys(("outbox", "message_id", "event_type"), _MARKER),
                **_destination(target),
                kind=TimerKind.EVENT.value,
                created_at=now,
                due_at=now + _RESERVED_FOR,
            )
            self.connection.execute(record)

    def read(self, group: str, *where: sa.ColumnElement[bool]) -> dict[str, SubscriberKey]:
        """Return where each former subscriber of a group has gone."""
        columns = self.tables.timers.c
        query = sa.select(columns.name, columns.aggregate_type, columns.aggregate_id).where(
            columns.owner_key == hashed_key(_MARKER, group), *where
        )
        return {name: SubscriberKey(*target) for name, *target in self.connection.execute(query)}

    def reserved(self, group: str) -> dict[str, SubscriberKey]:
        """Return those of ``read`` whose former name is still reserved."""
        timers = self.tables.timers
        return self.read(group, timers.c.due_at > database_time(self.connection, timers))

    def start_problems(self, group: str, declared: Collection[str]) -> list[Problem]:
        """Return why code with these subscribers must not start, if it is from before a move."""
        for name, target in sorted(self.reserved(group).items()):
            is_rename = target.consumer_group == group
            is_reused = is_rename and target.subscriber in declared
            if name not in declared or is_reused or not self._is_registered(target):
                continue
            undo = ["move", "--from-group", target.consumer_group]
            otherwise = ""
            if is_rename:
                undo = ["rename", target.subscriber, name]
                otherwise = (
                    f". If {name!r} is now a different subscriber and {target.subscriber!r} is no "
                    "longer needed, stop the service and remove that one first"
                )
            problem = Problem(
                f"the work of {SubscriberKey(group, name)} has moved to {target}, so this release "
                "would repeat and reorder events",
                "start the new release, or move the work back with "
                f"`pragmatic-ddd subscribers {shlex.join(undo)}`{otherwise}",
            )
            return [problem]
        return []

    def _is_registered(self, key: SubscriberKey) -> bool:
        table = self.tables.subscriptions
        query = sa.select(table.c.subscriber).where(belongs_to(table, [key]))
        return self.connection.execute(query).first() is not None


def _destination(key: SubscriberKey) -> dict[str, str]:
    return {"aggregate_type": key.consumer_group, "aggregate_id": key.subscriber}


def _primary_key(key: SubscriberKey) -> dict[str, str]:
    return {"owner_key": hashed_key(_MARKER, key.consumer_group), "name": key.subscriber}
