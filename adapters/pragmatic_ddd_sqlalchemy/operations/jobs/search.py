"""Searches payloads by their fields, without an index and with a limit on the rows that it reads.

Each table is read backward along a unique key, in windows that the database filters roughly. The
exact comparison is made here. A cursor has one position for each table that is not finished.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.arguments import check_type, safe_repr
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, by_status
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import FieldFilter, document_of
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

# The limits of one search, for each table.
MAX_ROWS = 250_000
MAX_CANDIDATES = 10_000

_WINDOW_ROWS = 25_000
_CANDIDATES_PER_FETCH = 200
_POSITION = re.compile(r"(outbox|delivery):(\d{1,18})?|(timer):([\w-]{1,200})?", re.ASCII)

# The key below which a table has yet to be searched, or None for all of it.
_Position = int | str | None


@attrs.frozen(kw_only=True)
class _Source:
    """A table to search.

    Attributes:
        key: The unique key that orders the search.
        select: Builds a query on the rows that count toward ``MAX_ROWS``.
        conditions: Further conditions for these rows.
    """

    table: sa.Table
    key: sa.ColumnElement[Any]
    select: Callable[..., "sa.Select[Any]"] = sa.select
    conditions: tuple[sa.ColumnElement[bool], ...] = ()
    is_received: bool = False


@attrs.define(kw_only=True)
class FieldSearch:
    """One search. ``run`` returns the matching ids and fills in the last three attributes.

    Attributes:
        group: The consumer group, or ``None`` for all.
        is_durable: Whether the durable tables can be read.
    """

    transactions: StoreTransactions
    timers: TimerRows
    group: str | None
    is_durable: bool
    fields: FieldFilter
    where: MessageFilter
    next_after: str | None = attrs.field(default=None, init=False)
    stopped_early: bool = attrs.field(default=False, init=False)
    unreadable: int = attrs.field(default=0, init=False)

    def run(self, limit: int, after: str | None) -> list[str]:
        """Return up to ``limit`` ids, or raise ``ValueError`` for an invalid cursor."""
        sources = self._sources()
        positions = dict.fromkeys(sources) if after is None else parse_cursor(after)
        found: dict[str, None] = {}
        unfinished: dict[str, _Position] = {}
        for name, source in sources.items():
            if name not in positions:
                continue
            unfinished[name] = positions[name]
            if len(found) == limit:
                continue
            for position, message_id in self._scan(source, positions[name]):
                if position is None:
                    del unfinished[name]
                    break
                unfinished[name] = position
                if message_id is not None:
                    found[message_id] = None
                if len(found) == limit:
                    break
        parts = [
            f"{name}:{'' if position is None else position}"
            for name, position in unfinished.items()
        ]
        self.next_after = ",".join(parts) or None
        self.stopped_early = bool(unfinished) and len(found) < limit
        return list(found)

    def _sources(self) -> dict[str, _Source]:
        """Return the tables in the order in which events move, so that none is missed."""
        outbox = self.timers.store.table
        of_outbox = _Source(table=outbox, key=outbox.c.id)
        if not self.is_durable:
            return {"outbox": of_outbox}
        timers = self.timers.tables.timers
        deliveries = self.timers.tables.deliveries
        # "+" keeps the planner from choosing an index that would have to be sorted.
        is_scheduled_event = (timers.c.kind + "") == TimerKind.EVENT.value
        is_not_in_outbox = ~sa.exists().where(outbox.c.message_id == deliveries.c.message_id)
        of_group = [] if self.group is None else [deliveries.c.consumer_group == self.group]
        return {
            "timer": _Source(
                table=timers,
                key=timers.c.message_id,
                conditions=(is_scheduled_event, timers.c.outbox == self.timers.outbox),
            ),
            "outbox": of_outbox,
            "delivery": _Source(
                table=deliveries,
                key=deliveries.c.id + 0,  # along the primary key, it would read the finished rows
                select=lambda *columns: by_status(deliveries, UNFINISHED, *columns),
                conditions=(is_not_in_outbox, *of_group),
                is_received=True,
            ),
        }

    def _scan(self, source: _Source, position: _Position) -> Iterator[tuple[_Position, str | None]]:
        """Yield each position that is reached, with the id of a match. ``None`` is the end."""
        candidates = 0
        for _ in range(0, MAX_ROWS, _WINDOW_ROWS):
            last_key = self._end_of_window(source, position)
            while True:
                rows = self._candidates(source, position, last_key)
                for key, message_id, payload in rows:
                    position = key
                    yield key, message_id if self._matches(source, message_id, payload) else None
                candidates += len(rows)
                if len(rows) < _CANDIDATES_PER_FETCH:
                    break
                if candidates >= MAX_CANDIDATES:
                    return
            position = last_key
            yield position, None

    def _end_of_window(self, source: _Source, position: _Position) -> _Position:
        query = _below(source, position, source.key).offset(_WINDOW_ROWS - 1).limit(1)
        last_key: _Position = self.transactions.read(lambda connection: connection.scalar(query))
        return last_key

    def _candidates(
        self, source: _Source, position: _Position, last_key: _Position
    ) -> "list[sa.Row[*tuple[Any, ...]]]":
        columns = source.table.c
        filters = FilterSql(source.table, self.transactions.engine.dialect).conditions(self.where)
        query = _below(source, position, source.key, columns.message_id, columns.payload)
        query = query.where(*source.conditions, *filters, self.fields.candidates(columns.payload))
        if last_key is not None:
            query = query.where(source.key >= last_key)
        query = query.limit(_CANDIDATES_PER_FETCH)
        return self.transactions.read(lambda connection: list(connection.execute(query)))

    def _matches(self, source: _Source, message_id: str, payload: str) -> bool:
        document = document_of(payload, message_id, is_received=source.is_received)
        if document is None:
            self.unreadable += 1
            return False
        return self.fields.matches(document)


def parse_cursor(after: str) -> dict[str, _Position]:
    """Return the position in each unfinished table, or raise ``ValueError``."""
    check_type("after", after, str)
    positions: dict[str, _Position] = {}
    for part in after.split(","):
        if not _POSITION.fullmatch(part):
            raise ValueError(f"after must be the next_after of a search, got {safe_repr(after)}")
        name, _, key = part.partition(":")
        positions[name] = int(key) if key and name != "timer" else key or None
    return positions


def _below(
    source: _Source, position: _Position, *columns: sa.ColumnElement[Any]
) -> "sa.Select[Any]":
    query = source.select(*columns).order_by(source.key.desc())
    return query if position is None else query.where(source.key < position)
