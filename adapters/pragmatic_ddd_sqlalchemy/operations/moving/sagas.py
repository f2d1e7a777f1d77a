"""Renames a saga's instances and timers, and the aggregate type of its unsent events."""

import datetime as dt
from collections.abc import Iterator, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.message_headers import PREVIOUS_PLACE
from pragmatic_ddd.ports.timers import SagaStatus
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED
from pragmatic_ddd_sqlalchemy.durable.rows import SagaRow
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, cancellation_table, hashed_key
from pragmatic_ddd_sqlalchemy.operations.moving.names import Rename, SubscriberKey
from pragmatic_ddd_sqlalchemy.operations.outbox_operations import Progress
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql

_PAGE_SIZE = 1000
_UNSENT = (OutboxStatus.PENDING.value, OutboxStatus.PROCESSING.value, OutboxStatus.FAILED.value)
# Of two instances with one key, the one whose status comes later here is kept.
_PRECEDENCE = (SagaStatus.WAITING.value, SagaStatus.COMPLETED.value, SagaStatus.RUNNING.value)


@attrs.frozen
class SagaRename:
    """Works in the caller's transaction, and holds one page of rows at a time."""

    connection: sa.Connection
    tables: DurableTables
    outbox: sa.Table
    group: str
    name: Rename

    def count_instances(self) -> int:
        """Return the number of instances under the old name."""
        return self._count(self.tables.sagas, self._has_old_name(self.tables.sagas.c.saga_type))

    def count_timers(self) -> int:
        """Return the number of timers under the old name."""
        timers = self.tables.timers
        return self._count(timers, self._has_old_name(timers.c.aggregate_type))

    def readers(self) -> list[SubscriberKey]:
        """Return the group's subscribers that have unfinished events or timeouts of the saga."""
        query = sa.select(self.tables.deliveries.c.subscriber).where(self._is_unhandled).distinct()
        return [SubscriberKey(self.group, name) for name in self.connection.scalars(query)]

    def check(self) -> None:
        """Raise ``SubscriptionError`` if the rename would lose work. It only reads."""
        self._check_no_tracked_events()
        sagas = self.tables.sagas.c
        if self._count(self.tables.sagas, sagas.saga_type == self.name.new):
            for new_keys in self._pages(sagas.saga_type, sagas.saga_key):
                for source, target in self._pairs(new_keys):
                    self._check_pair(source, target)

    def run(self, on_progress: Progress) -> None:
        """Rename the rows, after ``check`` has passed in this transaction."""
        sagas = self.tables.sagas.c
        timers = self.tables.timers.c
        for new_keys in self._pages(sagas.saga_type, sagas.saga_key):
            self._drop_duplicates(new_keys)
            self._update(sagas.saga_type, new_keys)
            on_progress(len(new_keys))
        for new_keys in self._pages(timers.aggregate_type, timers.aggregate_id):
            self._update(timers.aggregate_type, new_keys)
        # Otherwise, an erasure under the new name would leave their payloads.
        cancelled = cancellation_table(self.tables.timers.metadata, self.tables.timers.schema)
        of_saga = sa.update(cancelled).where(self._has_old_name(cancelled.c.aggregate_type))
        self.connection.execute(of_saga.values(aggregate_type=self.name.new))
        # Otherwise, an instance's next event could overtake these.
        unsent = sa.update(self.outbox).where(self._is_unsent)
        self.connection.execute(unsent.values(aggregate_type=self.name.new))

    def _check_no_tracked_events(self) -> None:
        unfinished = {self.outbox: self._is_unsent, self.tables.deliveries: self._is_unhandled}
        for table, condition in unfinished.items():
            if self._count(table, condition & table.c.headers.contains(f'"{PREVIOUS_PLACE}"')):
                raise SubscriptionError(
                    f"saga {self.name.old} is in detect_gaps, and {table.name} has unfinished "
                    "events of it, which would look like gaps under another name: let the "
                    "previous release finish them first"
                )

    def _pages(self, name: sa.Column[str], key: sa.Column[str]) -> Iterator[dict[str, str]]:
        """Yield the new ``owner_key`` for each old one."""
        owner_key = name.table.c.owner_key
        query = sa.select(owner_key, key).where(self._has_old_name(name))
        query = query.order_by(owner_key).limit(_PAGE_SIZE)
        after = ""
        while rows := self.connection.execute(query.where(owner_key > after)).all():
            yield {
                old_key: hashed_key(self.outbox.name, self.name.new, saga_key)
                for old_key, saga_key in rows
            }
            after = rows[-1].owner_key

    def _update(self, name: sa.Column[str], new_keys: Mapping[str, str]) -> None:
        update = sa.update(name.table).where(name.table.c.owner_key == sa.bindparam("old_key"))
        changes = [
            {"old_key": old_key, "owner_key": new_key, name.name: self.name.new}
            for old_key, new_key in new_keys.items()
        ]
        self.connection.execute(update, changes)

    def _drop_duplicates(self, new_keys: Mapping[str, str]) -> None:
        """Where both names have an instance for a key, delete one that has no work."""
        delete = BatchSql(self.tables.sagas).delete()
        for source, target in self._pairs(new_keys):
            delete.execute(
                self.connection, [{"owner_key": _duplicate(source, target)["owner_key"]}]
            )

    def _pairs(self, new_keys: Mapping[str, str]) -> Iterator[tuple[SagaRow, SagaRow]]:
        """Yield the old and the new name's instance for each key that both have."""
        find = BatchSql(self.tables.sagas).select(SagaRow, by="owner_key")
        old_keys = {new_key: old_key for old_key, new_key in new_keys.items()}
        for target in find.fetch(self.connection, [{"owner_key": key} for key in old_keys]):
            old_key = old_keys[target["owner_key"]]
            for source in find.fetch(self.connection, [{"owner_key": old_key}]):
                yield source, target

    def _check_pair(self, source: SagaRow, target: SagaRow) -> None:
        duplicate = _duplicate(source, target)
        problem = f"both names of the saga have an instance {source['saga_key']!r}"
        fix = (
            f"with the release that declares {self.name.old}, load that saga in a session, call "
            "its complete() and commit; then run this command again"
        )
        if duplicate["status"] == SagaStatus.RUNNING:
            raise SubscriptionError(f"{problem} that is running: {fix}")
        # The merge would drop the completing event as a duplicate, and the timeouts would fire.
        if (
            source["status"] == SagaStatus.RUNNING
            and target["status"] == SagaStatus.COMPLETED
            and self._status_time(target) > self._status_time(source)
        ):
            raise SubscriptionError(f"{problem}, but only {self.name.new} has completed it: {fix}")
        timers = self.tables.timers
        if self._count(timers, timers.c.owner_key == duplicate["owner_key"]):
            raise SubscriptionError(
                f"{problem}, and events wait for that of {duplicate['saga_type']}: review "
                f"them with `pragmatic-ddd timers list --aggregate-type "
                f"{duplicate['saga_type']} --aggregate-id {duplicate['saga_key']}`, and "
                "cancel them"
            )

    def _status_time(self, row: SagaRow) -> dt.datetime:
        query = sa.select(self.tables.sagas.c.status_at).filter_by(owner_key=row["owner_key"])
        return utc(self.connection.execute(query).scalar_one())

    def _count(self, table: sa.Table, condition: sa.ColumnElement[bool]) -> int:
        query = sa.select(sa.func.count()).select_from(table).where(condition)
        return self.connection.execute(query).scalar_one()

    def _has_old_name(self, name: sa.Column[str]) -> sa.ColumnElement[bool]:
        # SUBSTR keeps the planner on the primary key. Otherwise, it sorts all rows for each page.
        outbox = sa.func.substr(name.table.c.outbox, 1)
        return (outbox == self.outbox.name) & (name == self.name.old)

    @property
    def _is_unsent(self) -> sa.ColumnElement[bool]:
        return self.outbox.c.status.in_(_UNSENT) & (self.outbox.c.aggregate_type == self.name.old)

    @property
    def _is_unhandled(self) -> sa.ColumnElement[bool]:
        delivery = self.tables.deliveries.c
        return sa.and_(
            delivery.status.in_([str(status) for status in UNFINISHED]),
            delivery.consumer_group == self.group,
            delivery.aggregate_type == self.name.old,
        )


def _duplicate(source: SagaRow, target: SagaRow) -> SagaRow:
    return min(source, target, key=lambda row: _PRECEDENCE.index(row["status"]))
