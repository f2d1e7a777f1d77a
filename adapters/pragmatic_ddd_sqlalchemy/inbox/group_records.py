"""Records which consumer groups use a subscriber name, in an inbox or watermark table.

Groups that share a name drop each other's events as duplicates. The group cannot be part of an
event's key, because a renamed group must keep its history. The records are rows of the same table,
so they need no migration::

    subscriber                     "namespace::groups", which no purge covers
    message_id or aggregate_id     a digest of the name and an event type, a space, and the group
    handled_at                     when a process of the group was last running
"""

import datetime as dt
import hashlib
from collections.abc import Collection, Iterable, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.inbox.namespaces import stored_name
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.tables import MAX_KEY_LENGTH

REFRESH_INTERVAL = dt.timedelta(minutes=1)

# A stored format: see ADR 0040.
_SUBSCRIBER = stored_name("", "groups")
# A group that stopped this long before another one's last refresh was replaced by it.
_REPLACED_AFTER = 5 * REFRESH_INTERVAL
_DIGEST_LENGTH = 32
_MAX_GROUP_LENGTH = MAX_KEY_LENGTH - _DIGEST_LENGTH - 1

_INBOX = {"keys": "subscriber, message_id", "others": "", "values": ":key"}
_WATERMARK = {
    "keys": "subscriber, aggregate_type, aggregate_id",
    "others": ", epoch, aggregate_version, event_index",
    "values": "'consumer group', :key, 0, 0, 0",
}


@attrs.frozen
class NameUse:
    """A stored subscriber name, and the event types that are handled under it."""

    name: str
    event_types: Collection[str]

    def digests(self, *, is_former: bool = False) -> list[str]:
        """Return a digest for each event type; different ones if the group has left the name."""
        texts = (f"{self.name}\0{event_type}\0{int(is_former)}" for event_type in self.event_types)
        return [hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH] for text in texts]


@attrs.frozen
class GroupSnapshot:
    """The records of one table.

    Attributes:
        group: The group that read them.
        times: By digest and group, when that group was last running.
    """

    group: str
    times: Mapping[str, Mapping[str, dt.datetime]]

    def last_running(self, use: NameUse) -> dt.datetime | None:
        """Return when this group last used the name, or ``None`` if it has no record."""
        return self._groups(use.digests()).get(self.group)

    def rivals(self, use: NameUse) -> list[str]:
        """Return the other groups that use the name, except those that this one has replaced."""
        groups = self._groups(use.digests())
        own = groups.pop(self.group, None)
        return sorted(
            group for group, at in groups.items() if not own or at >= own - _REPLACED_AFTER
        )

    def is_used(self, use: NameUse) -> bool:
        """Return whether any group has a record for the name."""
        return bool(self._groups(use.digests()))

    def has_other_groups(self) -> bool:
        """Return whether another group has a record for any name."""
        return any(group != self.group for groups in self.times.values() for group in groups)

    def has_left(self, use: NameUse) -> bool:
        """Return whether this group has copied the name's rows into a namespace."""
        return self.group in self._groups(use.digests(is_former=True))

    def was_shared(self, use: NameUse, since: dt.datetime) -> bool:
        """Return whether another group may have used the name after this time."""
        groups = self._groups([*use.digests(), *use.digests(is_former=True)])
        groups.pop(self.group, None)
        return any(at >= since - _REPLACED_AFTER for at in groups.values())

    def _groups(self, digests: Iterable[str]) -> dict[str, dt.datetime]:
        found = [
            (at, group) for digest in digests for group, at in self.times.get(digest, {}).items()
        ]
        return {group: at for at, group in sorted(found)}


def _shortened(group: str) -> str:
    return group[:_MAX_GROUP_LENGTH].rstrip()


@attrs.frozen(eq=False)
class GroupRecords:
    """One group's access to the records in a table from ``inbox_table`` or ``watermark_table``."""

    table: sa.Table
    group: str = attrs.field(converter=_shortened)
    _upsert: TableSql = attrs.field(init=False)

    @_upsert.default
    def _make_upsert(self) -> TableSql:
        columns = _INBOX if "message_id" in self.table.c else _WATERMARK
        return TableSql(self.table, lambda backend: backend.inboxes.upsert_record, columns)

    def read(self, connection: sa.Connection) -> GroupSnapshot:
        """Return the records of all groups."""
        query = sa.select(self._key, self.table.c.handled_at).where(self._is_record)
        times: dict[str, dict[str, dt.datetime]] = {}
        for key, at in connection.execute(query):
            digest, _, group = key.partition(" ")
            times.setdefault(digest, {})[group] = at
        return GroupSnapshot(self.group, times)

    def refresh(self, connection: sa.Connection, uses: Iterable[NameUse]) -> None:
        """Record that the group uses these names now."""
        self._write(connection, [digest for use in uses for digest in use.digests()])

    def forget(self, connection: sa.Connection, use: NameUse) -> bool:
        """Delete the group's records for a name, and return whether it had any."""
        own = sa.delete(self.table).where(self._is_record, self._key.in_(self._keys(use.digests())))
        return connection.execute(own).rowcount > 0

    def has_history(self, connection: sa.Connection, name: str) -> bool:
        """Return whether any event is recorded under a stored subscriber name."""
        subscriber = self.table.c.subscriber
        query = sa.select(subscriber).where(subscriber == name).limit(1)
        return connection.execute(query).first() is not None

    def copy_history(self, connection: sa.Connection, old: NameUse, new_name: str) -> bool:
        """Copy the rows of a name that the group has used to its new name, once.

        The old rows stay, because another group may need them. If the name was shared, rows that
        were written after this group stopped belong to that group, and are not copied.

        Returns:
            ``False`` if the group has no record for the old name, so nothing was copied.
        """
        snapshot = self.read(connection)
        stopped = snapshot.last_running(old)
        # A concurrent process waits for these row locks, and then deletes nothing.
        if stopped is None or not self.forget(connection, old):
            return False
        until = stopped if snapshot.was_shared(old, stopped) else None
        self._copy(connection, old, new_name, until)
        return True

    def adopt_history(self, connection: sa.Connection, old: NameUse, new: NameUse) -> bool:
        """Copy all rows of a name that the group has no record for, unless the new name has rows.

        Returns:
            Whether they were copied.
        """
        self.refresh(connection, [new])  # a concurrent process waits for these row locks
        if self.has_history(connection, new.name):
            return False
        self._copy(connection, old, new.name, None)
        return True

    def _copy(
        self, connection: sa.Connection, old: NameUse, new_name: str, until: dt.datetime | None
    ) -> None:
        self._write(connection, old.digests(is_former=True))
        self.copy_rows(connection, old.name, new_name, until)

    def copy_rows(
        self,
        connection: sa.Connection,
        old_name: str,
        new_name: str,
        until: dt.datetime | None = None,
    ) -> None:
        """Copy the rows that the new name lacks, optionally only those written until a time."""
        source, copy = self.table.alias("source"), self.table.alias("copied")
        keys = [column.name for column in self.table.primary_key if column.name != "subscriber"]
        is_copy = sa.and_(copy.c.subscriber == new_name, *(copy.c[k] == source.c[k] for k in keys))
        columns = [column.name for column in self.table.c if column.name != "subscriber"]
        rows = (
            sa.select(sa.literal(new_name), *(source.c[name] for name in columns))
            .select_from(source.outerjoin(copy, is_copy))
            .where(source.c.subscriber == old_name, copy.c.subscriber.is_(None))
        )
        if until is not None:
            rows = rows.where(source.c.handled_at <= until)
        connection.execute(sa.insert(self.table).from_select(["subscriber", *columns], rows))

    @property
    def _key(self) -> sa.ColumnElement[str]:
        return self.table.c["message_id" if "message_id" in self.table.c else "aggregate_id"]

    @property
    def _is_record(self) -> sa.ColumnElement[bool]:
        return self.table.c.subscriber == _SUBSCRIBER

    def _keys(self, digests: Iterable[str]) -> list[str]:
        """Return the keys in sorted order, so that concurrent processes do not deadlock."""
        return sorted(f"{digest} {self.group}" for digest in digests)

    def _write(self, connection: sa.Connection, digests: Iterable[str]) -> None:
        upsert = self._upsert.on(connection)
        for key in self._keys(digests):
            upsert.execute(connection, {"subscriber": _SUBSCRIBER, "key": key})
