"""Finds the events that share a correlation id. Headers have no index, so every scan is bounded.

A delivery loses its headers once it is handled. A handled saga timeout, or an event from another
service, therefore appears without its cause, and only if it has caused another event.
"""

import collections
import contextlib
import datetime as dt
import json
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NotRequired, TypedDict, cast

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd.ports.message_headers import CAUSATION_ID, CORRELATION_ID
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX, hashed_key
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import SubscriberOperations
from pragmatic_ddd_sqlalchemy.primitives.sql import as_dicts
from pragmatic_ddd_sqlalchemy.rows import distinct_keys, utc
from pragmatic_ddd_sqlalchemy.sagas.handler import EARLY_HEADER
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT


class ChainRow(TypedDict):
    """The columns that the search reads. The row has its table's others too, for display."""

    aggregate_type: str
    aggregate_id: str
    created_at: dt.datetime
    id: NotRequired[int]  # a timer has none
    sent_at: NotRequired[dt.datetime | None]  # only in the outbox
    is_unconfirmed: NotRequired[bool]  # only in the outbox


@attrs.define
class ChainEvent:
    """What the tables hold of one event, without payloads. A purged cause has only its id."""

    message_id: str
    correlation_id: str | None = None  # None if no row has its headers
    causation_id: str | None = None
    outbox: ChainRow | None = None
    timer: ChainRow | None = None
    deliveries: list[ChainRow] = attrs.Factory(list)

    @property
    def row(self) -> ChainRow | None:
        """A row with its type, its aggregate and the time of storing."""
        return self.outbox or self.timer or next(iter(self.deliveries), None)


@attrs.define(kw_only=True)
class Chain:
    """The events of one correlation id, and the limits of the search for them.

    Attributes:
        scanned: When the first and the last of the scanned outbox rows were stored.
        older: The ``until_id`` that continues with older outbox rows, if there are any.
        newer: The same for newer rows.
        partly_scanned: What else has more than ``max_rows`` rows.
        is_truncated: Whether more than ``max_events`` events matched.
    """

    correlation_id: str
    max_rows: int
    max_events: int
    events: dict[str, ChainEvent] = attrs.Factory(dict)
    scanned: tuple[dt.datetime, ...] = ()
    older: int | None = None
    newer: int | None = None
    partly_scanned: set[str] = attrs.Factory(set)
    is_truncated: bool = False

    def tree(self) -> Iterator[tuple[ChainEvent, tuple[bool, ...]]]:
        """Yield each event once, depth first, with a flag per level: whether a sibling follows."""
        ordered = sorted(
            self.events.values(),
            key=lambda event: event.row["created_at"].timestamp() if event.row else 0,
        )
        effects = collections.defaultdict(list)
        seen = set()
        for candidate in ordered:
            effects[candidate.causation_id].append(candidate)
        # Events that no root reaches are in a cycle, which is cut at its oldest event.
        for root in sorted(ordered, key=lambda event: event.causation_id in self.events):
            stack: list[tuple[ChainEvent, tuple[bool, ...]]] = [(root, ())]
            while stack:
                event, levels = stack.pop()
                if event.message_id not in seen:
                    seen.add(event.message_id)
                    yield event, levels
                    rest = [
                        effect
                        for effect in effects[event.message_id]
                        if effect.message_id not in seen
                    ]
                    stack += [
                        (effect, (*levels, effect is not rest[-1])) for effect in reversed(rest)
                    ]


def find_chain(
    store: SqlAlchemyOutboxStore,
    subscribers: SubscriberOperations | None,
    any_id: str,
    *,
    until_id: int | None = None,
    max_rows: int = 200_000,
    max_events: int = 300,
) -> Chain:
    """Return the chain of a correlation id or a message id.

    The scan of the outbox covers ``max_rows`` row ids: up to ``until_id``, or else around the
    message if the outbox has it, or else the newest.
    """

    def read(connection: sa.Connection) -> Chain:
        is_durable = subscribers is not None and has_tables(
            [subscribers.tables.timers, subscribers.tables.deliveries], connection
        )
        chain = Chain(correlation_id=any_id, max_rows=max_rows, max_events=max_events)
        _Search(connection, store.table, subscribers if is_durable else None, chain).run(until_id)
        return chain

    return store.internals.transactions.read(read)


@attrs.frozen
class _Search:
    connection: sa.Connection
    outbox: sa.Table
    durable: SubscriberOperations | None
    chain: Chain

    def run(self, until_id: int | None) -> None:
        chain = self.chain
        given = self.chain.correlation_id
        start = self._load([given])[0]
        window = self._window(start, until_id)
        chain.correlation_id = start.correlation_id or given
        found = self._scan(window, CORRELATION_ID, chain.correlation_id)
        if not found and start.correlation_id is None:  # only its effects still know its chain
            for effect in self._scan(window, CAUSATION_ID, given)[:1]:
                chain.correlation_id = effect.correlation_id or given
                found = self._scan(window, CORRELATION_ID, chain.correlation_id) or [effect]
        chain.is_truncated = len(found) > chain.max_events
        found = [*self._load([chain.correlation_id]), *found[: chain.max_events], start]
        chain.events = {event.message_id: event for event in found if event.row}
        causes = {event.causation_id for event in found if event.causation_id} - chain.events.keys()
        chain.events |= {event.message_id: event for event in self._load(sorted(causes))}

    def _window(self, start: ChainEvent, until_id: int | None) -> sa.ColumnElement[bool]:
        chain = self.chain
        row_id = self.outbox.c.id
        scalar = self.connection.scalar
        first = sa.select(sa.func.min(row_id))
        last = sa.select(sa.func.max(row_id))
        newest = scalar(last) or 0
        if until_id is None and start.outbox:
            before = 0 if start.correlation_id == start.message_id else chain.max_rows // 2
            until_id = max(start.outbox["id"] - before, scalar(first) or 0) + chain.max_rows - 1
        high = newest if until_id is None else min(until_id, newest)
        window = row_id.between(high - chain.max_rows + 1, high)
        chain.older = scalar(last.where(row_id <= high - chain.max_rows))
        if high < newest:
            chain.newer = (scalar(first.where(row_id > high)) or newest) + chain.max_rows - 1
        stored = sa.select(self.outbox.c.created_at).where(window).limit(1)
        ends = (scalar(stored.order_by(order)) for order in (row_id, row_id.desc()))
        chain.scanned = tuple(utc(moment) for moment in ends if moment)
        return window

    def _scan(self, window: sa.ColumnElement[bool], header: str, value: str) -> list[ChainEvent]:
        chain = self.chain
        outbox = self.outbox
        quoted = json.dumps(value)
        texts = [f'"{header}": {quoted}', f'"{header}":{quoted}']
        texts.append(json.dumps(f'"message_id": {quoted}')[1:-1])  # within EARLY_HEADER

        def matches(table: sa.Table) -> sa.ColumnElement[bool]:
            # The first test rejects most rows in a single pass.
            common, *forms = (
                table.c.headers.contains(text, autoescape=True)
                for text in (quoted[1:-1].partition("\\")[0], *texts)
            )
            return common & sa.or_(*forms)

        def load(query: sa.Select[Any]) -> list[ChainEvent]:
            events = self._load(self.connection.scalars(query.limit(chain.max_events + 1)).all())
            # SQLite's LIKE ignores case.
            return [
                event for event in events if value in (event.correlation_id, event.causation_id)
            ]

        query = sa.select(outbox.c.message_id).where(window, matches(outbox))
        found = load(query.order_by(outbox.c.id))
        for name, table, rows in self._unfinished(tuple(found)):
            flag = sa.case((matches(table), 1), else_=0).label("flag")
            part = rows.add_columns(flag).limit(chain.max_rows).subquery()
            found += load(sa.select(part.c.message_id).where(part.c.flag == 1).distinct())
            if self.connection.scalar(rows.offset(chain.max_rows).limit(1)):
                chain.partly_scanned.add(name)
        return list({event.message_id: event for event in found}.values())

    def _unfinished(
        self, known: Iterable[ChainEvent]
    ) -> Iterator[tuple[str, sa.Table, sa.Select[Any]]]:
        """Yield the queries for the other rows that have headers."""
        if self.durable is None:
            return
        timers = self.durable.tables.timers
        deliveries = self.durable.tables.deliveries
        # The timers of the chain's own aggregates are found however many others there are.
        owners = {
            hashed_key(self.outbox.name, event.row["aggregate_type"], event.row["aggregate_id"])
            for event in known
            if event.row
        }
        for where in (timers.c.owner_key.in_(owners), sa.true()):
            yield "timers", timers, sa.select(timers.c.message_id).where(where)
        query = sa.select(deliveries.c.message_id).where(self._is_own(deliveries))
        query = force_index(query, deliveries, STATUS_INDEX)
        for statuses in ([*BLOCKING, DeliveryStatus.SKIPPED], [DeliveryStatus.PENDING]):
            chosen = deliveries.c.status.in_([status.value for status in statuses])
            yield "unhandled deliveries", deliveries, query.where(chosen)

    def _is_own(self, table: sa.Table) -> sa.ColumnElement[bool]:
        if table is self.outbox or self.durable is None:
            return sa.true()
        if table is self.durable.tables.timers:
            return table.c.outbox == self.outbox.name
        group = self.durable.group
        return sa.true() if group is None else table.c.consumer_group == group

    def _load(self, ids: Collection[str]) -> list[ChainEvent]:
        events = {message_id: ChainEvent(message_id) for message_id in ids}

        def read(table: sa.Table) -> Iterator[tuple[ChainEvent, ChainRow]]:
            query = sa.select(
                *(column for column in table.c if column.name not in ("payload", "traceback"))
            )
            query = query.where(table.c.message_id.in_(distinct_keys(ids)), self._is_own(table))
            for row in as_dicts(self.connection.execute(query)) if ids else ():
                event = events[row["message_id"]]
                if (headers := row.pop("headers")) is not None and event.correlation_id is None:
                    _set_ids(event, _texts_in(headers))
                times = {
                    name: utc(value)
                    for name, value in row.items()
                    if isinstance(value, dt.datetime)
                }
                yield event, cast("ChainRow", row | times)

        for event, row in read(self.outbox):
            event.outbox = row | {"is_unconfirmed": row["sent_at"] == UNCONFIRMED_AT}
        if self.durable is not None:
            for event, row in read(self.durable.tables.timers):
                event.timer = row
            for event, row in read(self.durable.tables.deliveries):
                event.deliveries.append(row)
        return list(events.values())


def _set_ids(event: ChainEvent, headers: dict[str, str]) -> None:
    # An event that waits for its saga's start is a copy, which is shown below the original.
    original = _texts_in(headers.get(EARLY_HEADER, "{}")).get("message_id")
    event.correlation_id = headers.get(CORRELATION_ID) or original or event.message_id
    event.causation_id = original or headers.get(CAUSATION_ID) or None


def _texts_in(text: str) -> dict[str, str]:
    """Return the strings of a JSON object, which another program may have written."""
    with contextlib.suppress(ValueError, TypeError, AttributeError, RecursionError):
        return {name: value for name, value in json.loads(text).items() if isinstance(value, str)}
    return {}
