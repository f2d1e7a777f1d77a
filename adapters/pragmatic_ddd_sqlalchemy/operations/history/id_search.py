"""Finds everything that is about one id, whatever its aggregate type, with bounded reads.

No required index starts with ``aggregate_id``. So the search reads the newest rows of each table,
and all unfinished ones. The aggregate types in those rows then give the keys of the id's queues,
timers and sagas, whose indexes reach the older rows.
"""

import datetime as dt
import json
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, by_status
from pragmatic_ddd_sqlalchemy.durable.rows import EARLY_EVENT
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key
from pragmatic_ddd_sqlalchemy.operations import aggregate_index
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.history.aggregate_rows import in_parts
from pragmatic_ddd_sqlalchemy.operations.uuid_spellings import other_spellings
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import every_row
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.store.archives import find_archive
from pragmatic_ddd_sqlalchemy.timers.saga_instances import distinct_values
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

PARTIAL_SEARCH = (
    "The tables are large, or this id has many events, so older finished work may be missing. "
    "A history with an aggregate type has all rows of that aggregate."
)

MAX_MATCHES = 1000  # of each query

_UNSENT = MessageFilter(
    statuses=[OutboxStatus.PENDING, OutboxStatus.PROCESSING, OutboxStatus.FAILED]
)


@attrs.define(kw_only=True)
class IdMatches:
    """The result of a search.

    Attributes:
        found: The time of storing and the row id of each event, job or timer, by its message id.
        sagas: The name, key and status of each saga instance that has the id as its key.
        is_partial: Whether a limit was reached.
    """

    archive: sa.Table | None
    is_durable: bool
    found: dict[str, tuple[dt.datetime, int]] = attrs.Factory(dict)
    sagas: list[tuple[str, str, str]] = attrs.Factory(list)
    is_partial: bool = False

    @property
    def newest_first(self) -> list[str]:
        """The message ids."""
        return sorted(self.found, key=lambda key: (self.found[key], key), reverse=True)


def search_id(
    connection: sa.Connection,
    timers: TimerRows,
    group: str | None,
    aggregate_id: str,
    *,
    only_outbox: bool = False,
    reads_archive: bool = True,
) -> IdMatches:
    """Find the rows with this aggregate id, and the jobs with a field ``…_id`` that has it.

    Args:
        connection: A connection of the store.
        timers: Provides the store and the tables.
        group: The group whose deliveries are searched, or ``None`` for all.
        aggregate_id: The id. A UUID matches in any spelling.
        only_outbox: Whether to leave out deliveries, timers and sagas.
        reads_archive: Whether to search the archive, if there is one.
    """
    store = timers.store
    archive = None
    if reads_archive:
        archive = find_archive(store.table, connection) if store.archive is None else store.archive
    matches = IdMatches(
        archive=archive,
        # MySQL hides a table without a grant. If it hides only some, the search must fail.
        is_durable=not only_outbox
        and any(has_tables([table], connection) for table in timers.tables),
    )
    ids = aggregate_id, *other_spellings(aggregate_id)
    _IdSearch(connection, timers, group, ids, matches).run()
    return matches


@attrs.frozen
class _IdSearch:
    connection: sa.Connection
    timers: TimerRows
    group: str | None
    ids: Sequence[str]
    matches: IdMatches
    _types: set[str] = attrs.Factory(set)

    @property
    def _window_rows(self) -> int:
        return 2 * aggregate_index.NEARBY_IDS

    @property
    def _sample_rows(self) -> int:
        return max(self._window_rows // 10, 1)

    def run(self) -> None:
        """Read the tables in the order in which an event moves through them, to miss none."""
        is_durable = self.matches.is_durable
        has_more_timers = is_durable and self._scan_timers()
        self._search_outbox()
        if self.matches.archive is not None:
            self._search_archive(self.matches.archive)
        if not is_durable:
            return
        columns = self.timers.tables.subscriptions.c
        query = sa.select(*columns["consumer_group", "subscriber", "event_type"])
        query = query.where(self._is_in_group(self.timers.tables.subscriptions))
        subscriptions = self.connection.execute(query).all()
        self._search_deliveries(subscriptions)
        sagas = list(self.timers.sagas.names(self.connection, self.timers.outbox))
        self._find_sagas(sagas)
        if has_more_timers:
            jobs = {row.event_type for row in subscriptions}
            table = self.timers.tables.timers
            self._add_by_key(table.c.owner_key, self._owner_keys({*self._types, *sagas, *jobs}))
        self._search_cancellations()

    def _scan_timers(self) -> bool:
        """Return whether there are more timers than it has read."""
        table = self.timers.tables.timers
        key = table.c.owner_key
        last = self.connection.scalar(self._beyond_window(key, key))
        is_in_window = sa.true() if last is None else key <= last
        is_own = table.c.outbox == self.timers.outbox
        self._add_matches(table, is_in_window, is_own)
        if last is not None:
            self._add_types(table, is_in_window, is_own)
        self.matches.is_partial |= last is not None
        return last is not None

    def _search_outbox(self) -> None:
        table = self.timers.store.table
        if not self._scan_newest(table):
            return
        unsent = FilterSql(table, self.connection.dialect).select(_UNSENT, *_identity(table))
        self._add(unsent.where(self._is_about_id(table)), table.c.id + 0)
        if aggregate_index.has_aggregate_index(table, self.connection):
            of_id = sa.select(*_identity(table)).where(table.c.aggregate_id.in_(self.ids))
            self._add(of_id.where(every_row(table)), (table.c.id + 0).desc())

    def _search_archive(self, table: sa.Table) -> None:
        types = distinct_values(self.connection, table.c.aggregate_type)
        of_id = sa.select(*_identity(table)).where(table.c.aggregate_id.in_(self.ids))
        for part in in_parts(list(types)):
            self._add(of_id.where(table.c.aggregate_type.in_(part)), table.c.id.desc())

    def _search_deliveries(self, subscriptions: Sequence[sa.Row[*tuple[Any, ...]]]) -> None:
        table = self.timers.tables.deliveries
        if not self._scan_newest(table, self._is_in_group(table)):
            return
        unfinished = by_status(table, UNFINISHED, *_identity(table))
        unfinished = unfinished.where(self._is_in_group(table), self._is_about_id(table))
        self._add(unfinished, table.c.id + 0)
        # The aggregate type of a timeout is its saga's name, and that of a job is its own name.
        queues = {
            (group, subscriber, aggregate_type)
            for group, subscriber, event_type in subscriptions
            for aggregate_type in (subscriber, event_type, EARLY_EVENT, *self._types)
        }
        keys = {hashed_key(*queue, spelling) for queue in queues for spelling in self.ids}
        self._add_by_key(table.c.queue_key, keys)

    def _search_cancellations(self) -> None:
        if not self.timers.cancellations.is_readable(self.connection):
            return
        table = self.timers.cancellations.table
        own = sa.select(*_identity(table)).where(table.c.outbox + "" == self.timers.outbox)
        self._add(own.where(table.c.aggregate_id.in_(self.ids)), table.c.created_at.desc())
        key = table.c.message_id
        last = self.connection.scalar(self._beyond_window(key, key.desc()))
        is_in_window = sa.true() if last is None else key > last
        self._add(own.where(is_in_window, self._is_about_id(table)), table.c.created_at.desc())
        self.matches.is_partial |= last is not None

    def _find_sagas(self, names: Collection[str]) -> None:
        columns = self.timers.tables.sagas.c
        query = sa.select(*columns["saga_type", "saga_key", "status"])
        for keys in in_parts(self._owner_keys(names)):
            rows = self.connection.execute(query.where(columns.owner_key.in_(keys)))
            self.matches.sagas += [(name, key, status) for name, key, status in rows]
        self.matches.sagas.sort()

    def _scan_newest(self, table: sa.Table, *conditions: sa.ColumnElement[bool]) -> bool:
        """Return whether a limit has been reached, so that the indexes must be searched too."""
        row_id = table.c.id
        newest_id = self.connection.scalar(sa.select(sa.func.max(row_id))) or 0
        # Most of the window is a range of ids, which costs no reads. The rest is counted, because
        # one old dead letter makes the ids of a small table span a wide range.
        older = sa.select(row_id).where(row_id <= newest_id - self._window_rows + self._sample_rows)
        older = older.order_by(row_id.desc()).offset(self._sample_rows).limit(1)
        last = self.connection.scalar(older)
        self._add_matches(table, sa.true() if last is None else row_id > last, *conditions)
        self._add_types(table, row_id > newest_id - self._sample_rows, *conditions)
        self.matches.is_partial |= last is not None
        return self.matches.is_partial

    def _beyond_window(self, key: sa.Column[Any], order: sa.ColumnElement[Any]) -> sa.Select[Any]:
        return sa.select(key).order_by(order).offset(self._window_rows).limit(1)

    def _add_matches(self, table: sa.Table, *conditions: sa.ColumnElement[bool]) -> None:
        query = sa.select(*_identity(table)).where(*conditions, self._is_about_id(table))
        self._add(query, table.c.created_at.desc())

    def _add_types(self, table: sa.Table, *conditions: sa.ColumnElement[bool]) -> None:
        columns = table.c
        types = sa.select(columns.aggregate_type).where(*conditions).distinct()
        not_of_jobs = types.where(columns.aggregate_type != columns.event_type)
        self._types.update(self.connection.scalars(not_of_jobs.limit(MAX_MATCHES)))

    def _add_by_key(self, column: sa.Column[str], keys: Collection[str]) -> None:
        table = column.table
        for part in in_parts(keys):
            query = sa.select(*_identity(table)).where(column.in_(part))
            self._add(query, table.c.created_at.desc())

    def _add(self, query: sa.Select[Any], order: sa.ColumnElement[Any]) -> None:
        rows = self.connection.execute(query.order_by(order).limit(MAX_MATCHES)).all()
        self.matches.is_partial |= len(rows) == MAX_MATCHES
        for row in rows:
            self.matches.found.setdefault(row.message_id, (utc(row.created_at), row.id))
            if row.aggregate_type != row.event_type:
                self._types.add(row.aggregate_type)

    def _owner_keys(self, types: Collection[str]) -> set[str]:
        return {self.timers.key_of((name, spelling)) for name in types for spelling in self.ids}

    def _is_in_group(self, table: sa.Table) -> sa.ColumnElement[bool]:
        # "+ ''" keeps the planner from using an index on the group.
        return sa.true() if self.group is None else table.c.consumer_group + "" == self.group

    def _is_about_id(self, table: sa.Table) -> sa.ColumnElement[bool]:
        columns = table.c
        payload = columns.payload
        # Not only LIKE, which ignores case on SQLite.
        has_field = sa.or_(
            *(sa.func.replace(payload, text, "") != payload for text in _id_fields(self.ids[0]))
        )
        return columns.aggregate_id.in_(self.ids) | sa.and_(
            columns.aggregate_type == columns.event_type,
            payload.contains(_json_text(self.ids[0]), autoescape=True),
            has_field,
        )


def _identity(table: sa.Table) -> list[sa.ColumnElement[Any]]:
    # The row id orders the events of one commit. A timer has none.
    row_id = table.c.id if "id" in table.c else sa.literal_column("0", sa.Integer).label("id")
    return [row_id, *table.c["message_id", "aggregate_type", "event_type", "created_at"]]


def _json_text(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)[1:-1]


def _id_fields(aggregate_id: str) -> Iterator[str]:
    """Yield the ways in which a payload spells a field ``…_id`` with this value."""
    for name in ('_id":', '_id": '):
        yield f'{name}"{_json_text(aggregate_id)}"'
        if aggregate_id.isdigit():
            yield from (f"{name}{aggregate_id}{end}" for end in ",}")
