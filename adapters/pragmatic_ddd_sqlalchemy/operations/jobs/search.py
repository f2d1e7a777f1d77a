"""Searches jobs and events by field or outcome, with a limit on the rows that it reads.

Each table is read backward along a unique key, in windows that the database filters roughly. The
exact comparison is made here. A cursor has one position for each table that is not finished.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr
from pragmatic_ddd_sqlalchemy.operations.filters import FilterSql, MessageFilter
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import FieldFilter, document_of
from pragmatic_ddd_sqlalchemy.operations.jobs.sources import Source, Sources
from pragmatic_ddd_sqlalchemy.operations.jobs.views import JobView, Outcome
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

# The limits of one search, for each table.
MAX_ROWS = 250_000
MAX_CANDIDATES = 10_000

_WINDOW_ROWS = 25_000
_CANDIDATES_PER_FETCH = 200
_POSITION = re.compile(
    r"(outbox|unconfirmed|delivery):(\d{1,18})?|(timer|cancelled):([\w-]{1,200})?", re.ASCII
)

# The key below which a table has yet to be searched, or None for all of it.
_Position = int | str | None


@attrs.define(kw_only=True)
class FieldSearch:
    """One search. ``run`` returns the matching ids and fills in the last three attributes.

    Attributes:
        group: The consumer group, or ``None`` for all.
        is_durable: Whether the durable tables can be read.
        fields: The values that a payload must have. ``None`` admits every payload.
        outcome: The outcome that a job or event must have.
        find_all: Reads the outcomes of the candidates.
    """

    transactions: StoreTransactions
    timers: TimerRows
    group: str | None
    is_durable: bool
    fields: FieldFilter | None
    where: MessageFilter
    outcome: Outcome | None = None
    find_all: Callable[[Iterable[str]], Mapping[str, JobView]] = lambda _: {}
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

    def _sources(self) -> dict[str, Source]:
        sources = Sources(
            timers=self.timers,
            dialect=self.transactions.engine.dialect,
            group=self.group,
            is_durable=self.is_durable,
            reads_cancellations=self.is_durable
            and self.where.error is None  # they have none
            and self.transactions.read(self.timers.cancellations.is_readable),
        )
        if self.fields is not None:
            return sources.with_payloads()
        if self.outcome is None:
            return sources.with_any_outcome()
        outbox = self.timers.store.table
        now = self.transactions.read(lambda connection: database_time(connection, outbox))
        return sources.with_outcome(self.outcome, self.where, self.timers.clock(now))

    def _scan(self, source: Source, position: _Position) -> Iterator[tuple[_Position, str | None]]:
        """Yield each position that is reached, with the id of a match. ``None`` is the end."""
        candidates = 0
        for _ in range(0, MAX_ROWS, _WINDOW_ROWS * source.row_cost):
            last_key = self._end_of_window(source, position)
            while True:
                rows = self._candidates(source, position, last_key)
                with_outcome = self._with_outcome({row.message_id for row in rows})
                for key, message_id, payload in rows:
                    position = key
                    is_match = self._has_fields(source, message_id, payload)
                    yield position, message_id if is_match and message_id in with_outcome else None
                candidates += len(rows)
                if len(rows) < _CANDIDATES_PER_FETCH:
                    break
                if candidates >= MAX_CANDIDATES:
                    return
            position = last_key
            yield position, None

    def _end_of_window(self, source: Source, position: _Position) -> _Position:
        query = _below(source, position, source.key).offset(_WINDOW_ROWS - 1).limit(1)
        last_key: _Position = self.transactions.read(lambda connection: connection.scalar(query))
        return last_key

    def _candidates(
        self, source: Source, position: _Position, last_key: _Position
    ) -> list[sa.Row[*tuple[Any, ...]]]:
        columns = source.table.c
        filters = FilterSql(source.table, self.transactions.engine.dialect).conditions(self.where)
        query = _below(source, position, source.key, columns.message_id, columns.payload)
        query = query.where(*source.conditions, *filters)
        if self.fields is not None:
            query = query.where(self.fields.candidates(columns.payload))
        if last_key is not None:
            query = query.where(source.key >= last_key)
        query = query.limit(_CANDIDATES_PER_FETCH)
        return self.transactions.read(lambda connection: list(connection.execute(query)))

    def _with_outcome(self, ids: set[str]) -> set[str]:
        if self.outcome is None:
            return ids
        views = self.find_all(ids).values()
        return {view.message_id for view in views if view.outcome is self.outcome}

    def _has_fields(self, source: Source, message_id: str, payload: str) -> bool:
        if self.fields is None:
            return True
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
        positions[name] = int(key) if key and name not in ("timer", "cancelled") else key or None
    return positions


def _below(source: Source, position: _Position, *columns: sa.ColumnElement[Any]) -> sa.Select[Any]:
    query = source.select(*columns).order_by(source.key.desc())
    return query if position is None else query.where(source.key < position)
