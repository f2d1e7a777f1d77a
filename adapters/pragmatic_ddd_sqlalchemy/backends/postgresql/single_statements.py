"""Stores, claims, completes and releases in one statement each, on PostgreSQL (ADR 0036).

A statement declines everything but the common case, and the store then runs a transaction: for a
duplicate, a late event, a changed subscription, a failure, a probe, a dependency, an expired lease
or a race. Given the claims on the events' outbox rows, the store also marks those rows as sent.
"""

import datetime as dt
import itertools
from collections.abc import Collection, Sequence
from typing import NotRequired, TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.durable.config import MAX_BATCH_SIZE
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import (
    MAX_CLAIM_BYTES,
    Claim,
    ClaimedDelivery,
    ClaimedQueue,
    ClaimRequest,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import QUEUES_PER_WORKER
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import (
    Appended,
    BookStatement,
    DeliveryShortcuts,
    IAppender,
    Polled,
    Shortcuts,
    StoreParts,
)
from pragmatic_ddd_sqlalchemy.backends.postgresql import delivery_sql
from pragmatic_ddd_sqlalchemy.backends.postgresql.copy_statement import CopyStatement
from pragmatic_ddd_sqlalchemy.backends.postgresql.deliveries import suspension_marker
from pragmatic_ddd_sqlalchemy.backends.postgresql.doubtful_claims import DoubtfulClaims
from pragmatic_ddd_sqlalchemy.backends.postgresql.job_insert import JobInsertStatement
from pragmatic_ddd_sqlalchemy.backends.postgresql.replanned_sql import ReplannedSql
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from pragmatic_ddd_sqlalchemy.durable.group import Group
from pragmatic_ddd_sqlalchemy.durable.late_events import first_deliveries, late_in_batch
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewDelivery
from pragmatic_ddd_sqlalchemy.durable.rows import (
    ClaimRow,
    DeliveryReference,
    QueueRow,
    claimed_delivery,
    identity_of,
)
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import Values, column_names, render
from pragmatic_ddd_sqlalchemy.rows import as_json, sent_row_of

_EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)
# The server holds a statement's parameters in memory several times over.
_MAX_STORE_CHARACTERS = 2_000_000
_COMPUTED_COLUMNS = ("seq", "created_at", "status_at", "due_at")


class _StoreRow(DeliveryReference):
    """A claimed delivery. Without any, there is one row whose other columns are NULL."""

    is_stored: bool
    marked_count: NotRequired[int]


class _PollRow(ClaimRow):
    """A claimed delivery. A subscriber without any has one row whose ``place`` is NULL."""

    subscriber: str
    is_paused: bool
    is_probing: bool
    next_in: float | None
    place: int | None
    needs_queues: NotRequired[bool | None]  # only in a claim of jobs


class _CompletedRow(TypedDict):
    place: int | None


class _ReleaseRow(TypedDict):
    queue_key: str | None
    is_drained: bool


class SingleStatements:
    """The statements of one consumer group. They need no transaction. Thread-safe."""

    store_fields = frozenset(
        {
            "subscriber",
            "dependencies",
            "limit",
            "concurrency",
            "held",
            "latest_only",
            "ticks_only",
            "fair_by",
            "schedules",
            "never_ticks",
            "runs_jobs",
            "marks_deliveries",
        }
    )
    claim_fields = frozenset(
        {
            "subscriber",
            "dependencies",
            "limit",
            "concurrency",
            "held",
            "runs_jobs",
            "marks_deliveries",
        }
    )
    complete_fields = frozenset(
        {
            "id",
            "queue_key",
            "message",
            "topic",
            "attempts",
            "failures",
            "takeovers",
            "crashes",
            "last_error",
        }
    )
    release_fields = frozenset(
        {
            "key",
            "subscriber",
            "claim_token",
            "deadline",
            "deliveries",
            "finished",
            "is_drained",
            "is_revoked",
            "place",
            "is_unqueued",
        }
    )

    def __init__(
        self,
        tables: DurableTables,
        outbox: sa.Table | None,
        group: str,
        lease: dt.timedelta,
        appender: IAppender,
    ) -> None:
        self._group = group
        self._lease = lease
        self._appender = appender
        self._in_doubt = DoubtfulClaims(tables, lease)
        named_tables = {
            "{subscriptions}": tables.subscriptions,
            "{queues}": tables.queues,
            "{deliveries}": tables.deliveries,
        }
        if outbox is not None:
            named_tables["{outbox}"] = outbox
        given = [name for name in column_names(NewDelivery) if name not in _COMPUTED_COLUMNS]
        fragments = {
            "requests": delivery_sql.FRAGMENTS["requests"],
            "was_sent": delivery_sql.WAS_SENT,
            "new_queues": _source("{queues}", ":queues"),
            "new_deliveries": _source("{deliveries}", ":deliveries"),
            "first_deliveries": _source("{deliveries}", ":first"),
            "given_columns": ", ".join(given),
            "claim_columns": ", ".join(column_names(ClaimRow)),
            "suspension_marker": suspension_marker(lease),
            "max_queues": str(MAX_BATCH_SIZE),
            "max_bytes": str(MAX_CLAIM_BYTES),
            **dict.fromkeys(delivery_sql.MARKING, ""),
            **delivery_sql.FRAGMENTS,
        }

        def rendered(text: str, **overrides: str) -> str:
            return render(text, fragments | overrides).text

        # Separate forms, because a process that only consumes has no access to the outbox.
        receiving = rendered(delivery_sql.STORE, was_sent="false")
        self._store_received = ReplannedSql[_StoreRow](receiving, named_tables)
        self._store_own = ReplannedSql[_StoreRow](rendered(delivery_sql.STORE), named_tables)
        marking = rendered(delivery_sql.STORE, **delivery_sql.MARKING)
        self._store_and_mark = ReplannedSql[_StoreRow](marking, named_tables)
        self._has_outbox = outbox is not None
        self._claim = ReplannedSql[_PollRow](rendered(delivery_sql.CLAIM), named_tables)
        self._claim_jobs = ReplannedSql[_PollRow](rendered(delivery_sql.CLAIM_JOBS), named_tables)
        self._complete = ReplannedSql[_CompletedRow](rendered(delivery_sql.COMPLETE), named_tables)
        self._release = ReplannedSql[_ReleaseRow](rendered(delivery_sql.RELEASE), named_tables)
        self.copy: CopyStatement | None = None
        if outbox is not None:
            self.copy = CopyStatement(
                named_tables,
                fragments,
                group=group,
                lease=lease,
                in_doubt=self._in_doubt,
                store_fields=self.store_fields,
            )

    def store(
        self,
        connection: sa.Connection,
        expected: Group,
        events: Sequence[ReceivedEvent],
        requests: Sequence[ClaimRequest],
    ) -> Appended | None:
        """Store events if all are new and the subscriptions are as expected; otherwise none.

        Raises:
            IntegrityError: Another transaction has just stored one of the events.
        """
        if len({event.message.message_id for event in events}) < len(events):
            return None
        group = attrs.evolve(expected, now=_EPOCH)
        rows = self._appender.new_rows(connection, group, events, requests, assume_new=True)
        if rows.characters() > _MAX_STORE_CHARACTERS or late_in_batch(rows):
            return None
        event_types = {event.message.event_type for event in events}
        subscribed = {row["event_type"] for row in group.rows}
        if not all(name in subscribed or name.isprintable() for name in event_types):
            return None  # only subscribed events are validated, and PostgreSQL rejects some text
        messages = [event.message for event in events if event.message.event_type in subscribed]
        parameters = {
            "group": self._group,
            "subscriptions": _subscriptions_for(group, event_types),
            "event_types": as_json(list(event_types)),
            "message_ids": as_json(list(self._appender.possible_ids(messages))),
            "queues": as_json(list(rows.queues.values())),
            "deliveries": as_json(rows.deliveries),
            "first": as_json(first_deliveries(rows)),
            "claim_token": rows.claim_token,
        }
        statement = self._store_received
        if self._has_outbox and any(event.is_from_outbox for event in events):
            statement = self._store_own
        claims = [event.outbox_claim for event in events if self._has_outbox and event.outbox_claim]
        if claims:
            statement = self._store_and_mark
            parameters["claims"] = as_json(
                [sent_row_of(claim.claimed, claim.receipt) for claim in claims]
            )
            for claim in claims:
                claim.may_be_marked = True
        with self._in_doubt.watching(rows.claim_token):
            found = statement.fetch(connection, parameters)
        if not found[0]["is_stored"]:
            return None
        stored = rows.result(row for row in found if row["queue_key"])
        return Appended(stored, claims if found[0].get("marked_count") == len(claims) else ())

    @property
    def has_doubtful_claims(self) -> bool:
        return bool(self._in_doubt)

    def doubtful_jobs(self, connection: sa.Connection, group: Group) -> Sequence[str]:
        return self._in_doubt.unqueued_keys(connection, group)

    def lock_doubtful(self, connection: sa.Connection, group: Group) -> Sequence[QueueRow]:
        return self._in_doubt.lock(connection, group)

    def candidates(
        self, group: Group | None, queues: Sequence[ClaimedQueue]
    ) -> Sequence[ClaimedQueue]:
        return queues

    def claim(
        self, connection: sa.Connection, requests: Sequence[ClaimRequest], now: dt.datetime
    ) -> Polled:
        """Poll for all subscribers, and claim for those without dependencies."""
        batch = [_request_row(request) for request in requests]
        return self._poll(connection, self._claim, batch, now)

    def claim_jobs(
        self, connection: sa.Connection, requests: Sequence[ClaimRequest], expected: Group
    ) -> Polled:
        """Like ``claim``. If a dependent is not yet expected, it checks by itself for a while."""
        batch = [
            _request_row(request) | {"needs_queues": expected.needs_queues(request)}
            for request in requests
        ]
        return self._poll(connection, self._claim_jobs, batch, expected.now)

    def complete(
        self, connection: sa.Connection, deliveries: Sequence[ClaimedDelivery]
    ) -> Sequence[ClaimedDelivery]:
        batch = [
            identity_of(delivery) | {"place": place} for place, delivery in enumerate(deliveries)
        ]
        rows = self._complete.fetch(connection, {"batch": as_json(batch)})
        return [deliveries[row["place"]] for row in rows if row["place"] is not None]

    def release(
        self, connection: sa.Connection, queues: Sequence[ClaimedQueue]
    ) -> dict[ClaimedQueue, bool]:
        by_key = {queue.key: queue for queue in queues}
        batch = [
            {"queue_key": key, "claim_token": queue.claim_token, "subscriber": queue.subscriber}
            for key, queue in by_key.items()
            if not queue.is_unqueued
        ]
        finished_jobs = [key for key, queue in by_key.items() if queue.is_finished_job]
        parameters = {
            "group": self._group,
            "batch": as_json(batch),
            "finished_jobs": as_json(finished_jobs),
        }
        rows = self._release.fetch(connection, parameters)
        return {by_key[key]: row["is_drained"] for row in rows if (key := row["queue_key"])}

    def _poll(
        self,
        connection: sa.Connection,
        statement: ReplannedSql[_PollRow],
        batch: Sequence[Values],
        now: dt.datetime,
    ) -> Polled:
        token = new_claim_token(now)
        parameters = {
            "group": self._group,
            "batch": as_json(batch),
            "claim_token": token,
            "lease": self._lease.total_seconds(),
        }
        with self._in_doubt.watching(token):
            rows = statement.fetch(connection, parameters)
        rows.sort(key=lambda row: (row["subscriber"], row["place"], row["seq"]))
        polled = Polled({}, [])
        for subscriber, grouped in itertools.groupby(rows, key=lambda row: row["subscriber"]):
            own_rows = list(grouped)
            queues = _claimed_queues(own_rows, token)
            if not all(queue.deliveries for queue in queues):
                polled.unreadable.extend(queues)
            elif claim := _response(own_rows[0], queues):
                polled.claims[subscriber] = claim
        return polled


def _for_store(parts: StoreParts) -> DeliveryShortcuts:
    statements = SingleStatements(
        parts.tables, parts.outbox, parts.group, parts.lease, parts.appender
    )
    return DeliveryShortcuts(
        store=statements,
        copy=statements.copy,
        claim=statements,
        complete=statements,
        release=statements,
    )


_BOOK_TURN = BookStatement(
    sql=delivery_sql.BOOK_TURN, book_fields=frozenset({"turns", "interval", "earliest", "latest"})
)
SHORTCUTS = Shortcuts(for_store=_for_store, book_turn=_BOOK_TURN, insert_jobs=JobInsertStatement)


def _source(table: str, parameter: str) -> str:
    """Read a batch as rows of a table. Listing the columns would make the statement too long."""
    return f"json_populate_recordset(CAST(NULL AS {table}), CAST({parameter} AS json)) AS b"


def _subscriptions_for(group: Group, event_types: Collection[str]) -> str:
    """Encode the subscriptions that determine the new rows, as the statement does."""
    relevant = []
    for row in group.rows:
        is_paused = bool(row["is_paused"] or row["probe_at"])
        if is_paused or row["event_type"] in event_types:
            options = row["delay_ms"], row["is_ordered"], row["depends_on"]
            relevant.append((row["subscriber"], row["event_type"], *options, is_paused))
    return as_json(sorted(relevant))


def _request_row(request: ClaimRequest) -> dict[str, object]:
    return {
        "subscriber": request.subscriber,
        "event_types": list(request.dependencies),
        "max_deliveries": 0 if any(request.dependencies.values()) else request.limit,
        "breadth": request.concurrency * QUEUES_PER_WORKER,
    }


def _claimed_queues(rows: Sequence[_PollRow], claim_token: str) -> list[ClaimedQueue]:
    """Return one subscriber's queues, with their deliveries up to the first unreadable one."""
    queues = []
    claimed = (row for row in rows if row["place"] is not None)
    is_unqueued = rows[0].get("needs_queues") is False
    for key, queued in itertools.groupby(claimed, key=lambda row: row["queue_key"]):
        deliveries = []
        for row in queued:
            try:
                deliveries.append(claimed_delivery(row))
            except TypeError, ValueError:
                break
        queues.append(
            ClaimedQueue(
                key=key,
                subscriber=rows[0]["subscriber"],
                claim_token=claim_token,
                deliveries=deliveries,
                is_unqueued=is_unqueued,
            )
        )
    return queues


def _response(row: _PollRow, queues: Sequence[ClaimedQueue]) -> Claim | None:
    if row["is_paused"]:
        return Claim(is_paused=True)
    if row["is_probing"]:
        return None
    if row["next_in"] is None:
        return Claim(queues=queues)
    if row["next_in"] <= 0 and not queues:
        return None
    return Claim(queues=queues, next_in=dt.timedelta(seconds=max(row["next_in"], 0)))
