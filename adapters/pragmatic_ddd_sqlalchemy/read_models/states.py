"""The table of read models: which one is being loaded, by which process, and how far."""

import datetime as dt
import enum
import json
from collections.abc import Sequence
from typing import TypedDict

import attrs
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus, Registration, SubscriberBacklog
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.durable.rows import StoredTime
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables, read_model_table
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.history import is_late_start
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

_STALLED_AFTER = dt.timedelta(minutes=5)
_UNFINISHED = (DeliveryStatus.PENDING, DeliveryStatus.RETRYING, DeliveryStatus.FAILED)


class ReadModelPhase(enum.StrEnum):
    """How far a read model has got with its past events.

    Attributes:
        LOADING: They are being copied to its queues. It is paused, and its tables are unchanged.
        APPLYING: Its tables have been emptied, and it is handling them.
        READY: It has handled them.
    """

    LOADING = "LOADING"
    APPLYING = "APPLYING"
    READY = "READY"


class StateRow(TypedDict):
    """A row of the table; see ``read_model_table``."""

    subscriber: str
    phase: str
    is_rebuild: int
    is_partial: int
    events: int
    done: int
    event_types: str
    first_row_id: int | None
    first_message_id: str | None
    claim_token: str | None
    last_error: str | None
    due_at: StoredTime
    phase_at: StoredTime
    progress_at: StoredTime


@attrs.frozen(kw_only=True)
class ReadModelStatus:
    """The progress of a read model's first load or latest rebuild.

    Attributes:
        phase: The phase.
        events: The number of past events, or 0 until they have been read.
        done: How many of them have been through this phase.
        has_loader: Whether a process is loading them.
        error: Why the last attempt to load them failed. Workers keep trying.
        since_progress: The time since the phase or ``done`` last changed.
        event_types: The event names that the last finished load covered.
        may_lack_events: Whether the history of that load did not begin with the outbox's first row,
            and no operator has accepted that.
    """

    phase: ReadModelPhase
    events: int
    done: int
    has_loader: bool
    error: str | None
    since_progress: dt.timedelta
    event_types: tuple[str, ...]
    may_lack_events: bool

    @property
    def is_loading(self) -> bool:
        """Whether the read model is paused until its past events are loaded."""
        return self.phase is ReadModelPhase.LOADING

    @property
    def is_stalled(self) -> bool:
        """Whether the load has failed, or has made no progress for five minutes."""
        return self.is_loading and (bool(self.error) or self.since_progress >= _STALLED_AFTER)

    @property
    def summary(self) -> str:
        """The progress in words."""
        if not self.is_loading:
            return f"has handled {self.done} of {self.events} past events"
        if self.has_loader and self.events:
            return f"has loaded {self.done} of {self.events} past events"
        if self.error:
            return f"cannot load its past events: {self.error}"
        if self.has_loader:
            return "is reading its past events"
        return "is waiting for a worker to load its past events"

    def adjust(self, backlog: SubscriberBacklog) -> SubscriberBacklog:
        """Return a backlog that raises no alert while a load is making progress."""
        if self.is_stalled:
            return backlog
        return attrs.evolve(
            backlog,
            paused=backlog.paused and not self.is_loading,
            oldest_pending_age=min(backlog.oldest_pending_age, self.since_progress),
        )


def find_read_model_table(tables: DurableTables, connection: sa.Connection) -> sa.Table | None:
    """Return that optional table, unless it is missing or only another service may read it."""
    return if_readable(read_model_table(sa.MetaData(), tables.subscriptions.schema), connection)


def read_statuses(
    connection: sa.Connection, table: sa.Table, group: str
) -> dict[str, ReadModelStatus]:
    """Return the status of each read model of a group, by name."""
    rows = as_rows(StateRow, connection.execute(sa.select(table).filter_by(consumer_group=group)))
    now = database_time(connection, table)
    return {
        row["subscriber"]: ReadModelStatus(
            phase=ReadModelPhase(row["phase"]),
            events=row["events"],
            done=row["done"],
            has_loader=row["claim_token"] is not None and utc(row["due_at"]) > now,
            error=row["last_error"],
            since_progress=max(now - utc(row["progress_at"]), dt.timedelta()),
            event_types=tuple(json.loads(row["event_types"])),
            may_lack_events=not row["is_partial"]
            and is_late_start(row["first_row_id"] or 1, connection),
        )
        for row in rows
    }


def wait_for_batches(connection: sa.Connection, table: sa.Table) -> None:
    """Wait until the running loaders have committed their current batches."""
    running = sa.select(table.c.subscriber).where(table.c.claim_token.is_not(None))
    if connection.execute(running).first():  # the lock needs another grant
        connection.execute(running.with_for_update()).all()


def cancel_failed_load(
    connection: sa.Connection,
    table: sa.Table,
    is_own: sa.ColumnElement[bool],
    *,
    abandoned_after: dt.timedelta,
) -> None:
    """End a load that has failed before it changed anything, if there is one.

    A first load is ended only if no worker retries it, which shows that the code has dropped it.
    """
    now = database_time(connection, table)
    cancel = sa.update(table).where(
        is_own,
        table.c.phase == ReadModelPhase.LOADING.value,
        table.c.last_error.is_not(None),
        table.c.progress_at == table.c.phase_at,  # no past event has been queued
        table.c.is_partial == 0,  # such a load may have skipped live events
        (table.c.is_rebuild == 1) | (table.c.due_at < now - abandoned_after),
    )
    connection.execute(cancel.values(start_of(ReadModelPhase.READY, now)))


class ReadModelState:
    """Changes the row of one read model in the caller's transaction.

    That row is locked before the read model's subscriptions and queues.
    """

    def __init__(self, model: ReadModel) -> None:
        self.subscriptions = SubscriptionRows(model.durable.subscriptions, model.group)
        self._model = model
        self._table = model.states

    def read(self, connection: sa.Connection, *, lock: bool = False) -> StateRow | None:
        """Return the row, if the read model has been registered."""
        query = sa.select(self._table).where(self._model.owns(self._table))
        rows = as_rows(StateRow, connection.execute(query.with_for_update() if lock else query))
        return rows[0] if rows else None

    def update(
        self, connection: sa.Connection, *where: sa.ColumnElement[bool], **values: object
    ) -> bool:
        """Set columns, and return whether the row met the conditions."""
        update = sa.update(self._table).where(self._model.owns(self._table), *where)
        return connection.execute(update.values(values)).rowcount > 0

    def set_paused(self, connection: sa.Connection, *, is_paused: bool) -> None:
        """Pause or resume the subscriber, as an operator would."""
        self.subscriptions.update(
            connection, self._model.name, is_paused=int(is_paused), probe_at=None, pause_error=None
        )

    def register(self, connection: sa.Connection, registrations: Sequence[Registration]) -> None:
        """Register the subscriber, and request the first load unless it existed before.

        Raises:
            IntegrityError: Another process has just done so.
        """
        row = self.read(connection, lock=True)
        group = self.subscriptions.read(connection)
        if row is None:
            insert = sa.insert(self._table).values(
                consumer_group=group.name,
                subscriber=self._model.name,
                is_rebuild=0,
                is_partial=0,
                events=0,
                event_types="[]",
                **start_of(ReadModelPhase.READY, group.now),
            )
            connection.execute(insert)
        self.subscriptions.register(connection, group, registrations)
        if self._model.name not in group.subscribers:
            self.request_load(connection, is_rebuild=False, is_partial=False)

    def request_load(
        self, connection: sa.Connection, *, is_rebuild: bool, is_partial: bool
    ) -> None:
        """Pause the subscriber until a worker has loaded it. This replaces a running load."""
        row = self.read(connection, lock=True)
        values = start_of(ReadModelPhase.LOADING, database_time(connection, self._table))
        is_loading = row is not None and row["phase"] == ReadModelPhase.LOADING
        if row is not None and is_loading and row["progress_at"] != row["phase_at"]:
            del values["phase_at"]  # the replaced load's events stay queued, so the phase continues
        self.update(
            connection, is_rebuild=int(is_rebuild), is_partial=int(is_partial), events=0, **values
        )
        self.set_paused(connection, is_paused=True)

    def record_progress(self, connection: sa.Connection) -> None:
        """Count the deliveries that remain from before the load ended."""
        row = self.read(connection)
        if row is None or row["phase"] != ReadModelPhase.APPLYING:
            return
        deliveries = self._model.durable.deliveries
        count = sa.select(sa.func.count()).where(
            deliveries.c.status.in_([status.value for status in _UNFINISHED]),
            self._model.owns(deliveries),
        )
        # The index covers most of them. A failure or a replay has renewed status_at in the others.
        is_untouched = deliveries.c.status_at <= row["phase_at"]
        is_renewed = ~is_untouched & (deliveries.c.created_at <= row["phase_at"])
        is_dead_letter = ~is_untouched & (deliveries.c.status == DeliveryStatus.FAILED.value)
        remaining = sum(
            connection.execute(count.where(condition)).scalar_one()
            for condition in (is_untouched, is_renewed | is_dead_letter)
        )
        done = row["events"] - remaining
        if done > row["done"] or not remaining:
            self.update(
                connection,
                self._table.c.phase == row["phase"],
                self._table.c.phase_at == row["phase_at"],  # no rebuild was requested meanwhile
                phase=row["phase"] if remaining else ReadModelPhase.READY.value,
                done=done,
                progress_at=database_time(connection, self._table),
            )


def start_of(phase: ReadModelPhase, now: dt.datetime) -> dict[str, object]:
    """Return the values with which a phase begins."""
    return {
        "phase": phase.value,
        "done": 0,
        "claim_token": None,
        "last_error": None,
        "due_at": now,
        "phase_at": now,
        "progress_at": now,
    }
