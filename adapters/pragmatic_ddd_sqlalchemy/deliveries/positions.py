"""Reads and writes a consumer group's positions, in the caller's transaction."""

import json
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.positions import Checkpoint, Cursor, Position
from pragmatic_ddd_sqlalchemy.deliveries.removals import Removals
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, position_table
from pragmatic_ddd_sqlalchemy.rows import truncated
from pragmatic_ddd_sqlalchemy.tables import MAX_ERROR_LENGTH

type Reader = tuple[str, str]
"""A subscriber, and the name of an event that it takes from a topic."""

NO_READERS: Final = "[]"
"""The ``readers`` of a retired topic: an operator has removed its last subscriber."""

_WHOLE_TOPIC: Final = ""


class PositionChangedError(Exception):
    """The database no longer has the position that a cursor continues. The cursor is now closed."""


@attrs.frozen
class StoredPosition:
    """The row of one partition. ``first`` is where the topic's newest subscriber began to read."""

    position: Position
    epoch: int
    gap: str | None
    first: Position


class PositionRows:
    """The rows of one group. Thread-safe.

    A position only moves forward within an epoch. It is written only if the database has not gone
    back, as in a restore or a failover, because the deliveries in between would be missing.
    """

    def __init__(self, tables: DurableTables, group: str) -> None:
        self.table = position_table(tables.deliveries.metadata, tables.deliveries.schema)
        self.group = group
        self._removals = Removals(tables, group)
        columns = self.table.c
        self._of_group = columns.consumer_group == group
        continues_cursor = sa.and_(
            self._of_group,
            columns.topic == sa.bindparam("of_topic"),
            columns.partition_name == sa.bindparam("of_partition"),
            columns.epoch == sa.bindparam("of_epoch"),
            columns.next_offset >= sa.bindparam("known_offset"),
        )
        is_behind = columns.next_offset <= sa.bindparam("new_offset")
        self._advance = sa.update(self.table).where(continues_cursor, is_behind)
        self._find_later = sa.select(columns.next_offset).where(continues_cursor)

    def read(self, connection: sa.Connection) -> dict[str, dict[str, StoredPosition]]:
        """Return the rows by topic and partition, without the retired topics.

        A topic that did not exist has no partitions.
        """
        topics: dict[str, dict[str, StoredPosition]] = defaultdict(dict)
        for row in connection.execute(sa.select(self.table).where(self._of_group)):
            if row.readers == NO_READERS:
                continue
            partitions = topics[row.topic]
            if row.partition_name != _WHOLE_TOPIC:
                position = Position(row.next_offset, row.last_message_id or "", row.last_message_ms)
                first = Position(row.first_offset, row.first_message_id or "", row.first_message_ms)
                partitions[row.partition_name] = StoredPosition(position, row.epoch, row.gap, first)
        return dict(topics)

    def retired(self, connection: sa.Connection) -> dict[str, set[Reader]]:
        """Return the topics without a subscriber, each with what a rollback may bring back."""
        columns = self.table.c
        query = sa.select(columns.topic).where(self._of_group, columns.readers == NO_READERS)
        return {
            topic: self._removals.recent(connection) for topic in connection.scalars(query).all()
        }

    def add_topic(
        self,
        connection: sa.Connection,
        topic: str,
        positions: Mapping[str, Position],
        readers: Collection[Reader],
    ) -> None:
        """Record where the group starts in a topic, unless that is done.

        Raises:
            IntegrityError: Another transaction has just done it.
        """
        if topic not in self.read(connection):
            self._open_topic(connection, topic)
            self._insert(connection, topic, positions)
        self.add_readers(connection, topic, readers)

    def add_readers(
        self, connection: sa.Connection, topic: str, readers: Collection[Reader]
    ) -> None:
        """Note who reads a recorded topic. A new reader begins at the current position."""
        columns = self.table.c
        query = sa.select(self.table).where(self._row_of(topic)).with_for_update()
        row = connection.execute(query).first()
        if row is None or row.readers == NO_READERS or _readers_in(row).issuperset(readers):
            return
        self._update_topic(connection, topic, readers=_as_json({*_readers_in(row), *readers}))
        move_first = sa.update(self.table).values(
            first_offset=columns.next_offset,
            first_message_id=columns.last_message_id,
            first_message_ms=columns.last_message_ms,
        )
        connection.execute(move_first.where(self._partitions_of(topic)))

    def remove_reader(
        self,
        connection: sa.Connection,
        event_types: Collection[str],
        remaining: Collection[Reader],
    ) -> None:
        """Retire the topics whose events no longer have a subscriber.

        Event names decide that, because a subscriber may have been renamed since it was noted. The
        topic's own row stays, so that the group's old position on the broker is not adopted.

        Args:
            connection: The transaction that has deleted the subscriptions.
            event_types: Their event names.
            remaining: The group's other subscriptions.
        """
        query = sa.select(self.table).where(self._of_group, self.table.c.readers.is_not(None))
        for found in connection.execute(query.order_by(self.table.c.topic)).all():
            if not any(name in event_types for _, name in _readers_in(found)):
                continue
            lock = sa.select(self.table).where(self._row_of(found.topic)).with_for_update()
            row = connection.execute(lock).one()
            names = {name for _, name in _readers_in(row)}
            readers = {(other, name) for other, name in remaining if name in names}
            self._update_topic(connection, row.topic, readers=_as_json(readers))
            if not readers:
                connection.execute(sa.delete(self.table).where(self._partitions_of(row.topic)))

    def add(self, connection: sa.Connection, topic: str, positions: Mapping[str, Position]) -> None:
        """Like ``add_topic``, for new partitions of a recorded topic."""
        stored = self.read(connection).get(topic)
        if stored is not None and stored.keys().isdisjoint(positions):
            self._insert(connection, topic, positions)

    def replace(
        self, connection: sa.Connection, topic: str, positions: Mapping[str, Position]
    ) -> None:
        """Set positions in a new epoch, which running consumers then follow, and end the gaps."""
        columns = self.table.c
        of_topic = sa.and_(self._of_group, columns.topic == topic)
        if topic not in self.read(connection):
            self._open_topic(connection, topic)
        replaced = columns.partition_name.in_(positions)
        connection.execute(sa.delete(self.table).where(of_topic, replaced))
        self._insert(connection, topic, positions)
        connection.execute(sa.update(self.table).where(of_topic).values(gap=None))

    def record_gap(
        self, connection: sa.Connection, topic: str, partition: str, epoch: int, reason: str
    ) -> None:
        """Stop a topic, unless an operator has set the partition's position since it was read."""
        columns = self.table.c
        is_row = sa.and_(
            self._of_group,
            columns.topic == topic,
            columns.partition_name == partition,
            columns.epoch == epoch,
        )
        gap = truncated(reason, MAX_ERROR_LENGTH)
        connection.execute(sa.update(self.table).where(is_row).values(gap=gap))

    def advance(self, connection: sa.Connection, checkpoints: Iterable[Checkpoint]) -> None:
        """Write each cursor's last position. After the commit, call ``note_stored``.

        Raises:
            PositionChangedError: The transaction must be rolled back.
        """
        latest = {checkpoint.cursor: checkpoint.position for checkpoint in checkpoints}
        # In one order, because two transactions can have the same rows during a rebalance.
        for cursor in sorted(latest, key=lambda cursor: (cursor.topic, cursor.partition)):
            if not self._write(connection, cursor, latest[cursor]):
                cursor.close()
                raise PositionChangedError(cursor.topic, cursor.partition)

    def note_stored(self, checkpoints: Iterable[Checkpoint]) -> None:
        """Tell the cursors that ``advance`` has been committed."""
        for checkpoint in checkpoints:
            cursor = checkpoint.cursor
            cursor.stored_offset = max(cursor.stored_offset, checkpoint.position.offset)

    def _row_of(self, topic: str) -> sa.ColumnElement[bool]:
        columns = self.table.c
        return self._of_group & (columns.topic == topic) & (columns.partition_name == _WHOLE_TOPIC)

    def _partitions_of(self, topic: str) -> sa.ColumnElement[bool]:
        columns = self.table.c
        return self._of_group & (columns.topic == topic) & (columns.partition_name != _WHOLE_TOPIC)

    def _update_topic(self, connection: sa.Connection, topic: str, **values: str | None) -> None:
        connection.execute(sa.update(self.table).where(self._row_of(topic)).values(values))

    def _open_topic(self, connection: sa.Connection, topic: str) -> None:
        """End a topic's retirement, or insert its row, which fails if another process was first."""
        is_retired = self._row_of(topic) & (self.table.c.readers == NO_READERS)
        reopen = sa.update(self.table).where(is_retired).values(readers=None)
        # Read first, because on MySQL two updates of a missing row make their inserts deadlock.
        if not (topic in self.retired(connection) and connection.execute(reopen).rowcount):
            self._insert(connection, topic, {_WHOLE_TOPIC: Position(0)})

    def _insert(
        self, connection: sa.Connection, topic: str, positions: Mapping[str, Position]
    ) -> None:
        rows = [
            {
                "consumer_group": self.group,
                "topic": topic,
                "partition_name": partition,
                # Random, because a restored database would give out the same numbers again.
                "epoch": secrets.randbits(62),
                **_columns_of(positions[partition]),
                "first_offset": positions[partition].offset,
                "first_message_id": positions[partition].last_id or None,
                "first_message_ms": positions[partition].last_ms,
            }
            for partition in sorted(positions)
        ]
        if rows:
            connection.execute(sa.insert(self.table), rows)

    def _write(self, connection: sa.Connection, cursor: Cursor, position: Position) -> bool:
        key = {
            "of_topic": cursor.topic,
            "of_partition": cursor.partition,
            "of_epoch": cursor.epoch,
            "known_offset": cursor.stored_offset,
        }
        values = {**key, "new_offset": position.offset, **_columns_of(position)}
        if connection.execute(self._advance, values).rowcount:
            return True
        # The partition's previous reader may have stored more. Its deliveries drop the duplicates.
        return connection.scalar(self._find_later, key) is not None


def gaps_in(partitions: Mapping[str, StoredPosition]) -> list[str]:
    """Return the recorded gaps of a topic."""
    return [row.gap for _, row in sorted(partitions.items()) if row.gap is not None]


def _readers_in(row: sa.Row[*tuple[Any, ...]]) -> set[Reader]:
    return {(subscriber, name) for subscriber, name in json.loads(row.readers or NO_READERS)}


def _as_json(values: Collection[Reader]) -> str:
    return json.dumps(sorted(values))


def _columns_of(position: Position) -> dict[str, object]:
    return {
        "next_offset": position.offset,
        "last_message_id": position.last_id or None,
        "last_message_ms": position.last_ms,
    }
