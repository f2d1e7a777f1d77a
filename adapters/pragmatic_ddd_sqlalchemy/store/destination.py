"""Stores the destination of an outbox in a row of the timers table that never fires.

An optional table would protect no existing program. Until the row exists, and always without the
timers table, the receipts of the latest sent rows take its place.
"""

import datetime as dt
import functools
import json
import time

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.logs.permanent_failures import is_permanent_failure
from pragmatic_ddd.application.outbox.destination.gate import RecordChange
from pragmatic_ddd.application.outbox.destination.identity import GROUP_PREFIX, Destination
from pragmatic_ddd.application.outbox.destination.rule import (
    PROVISIONAL_SECONDS,
    record_from_receipts,
    running_leases,
)
from pragmatic_ddd.application.outbox.destination.state import DestinationRecord, OutboxState
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key, standalone_tables
from pragmatic_ddd_sqlalchemy.errors import (
    is_permission_error,
    is_unique_violation,
    translate_error,
)
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql, database_time
from pragmatic_ddd_sqlalchemy.store.receipts import GROUP, Send, read_sends
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions

_MARKER = "(destination)"  # A stored format: see ADR 0040.
_CLOCK_ERROR = dt.timedelta(milliseconds=2)  # SQLite rounds times and ages to milliseconds
_PAYLOAD = "SELECT payload FROM {table} WHERE owner_key = :owner_key AND name = :name"


class DestinationRow:
    """Reads and writes the record of one outbox, in the caller's transaction.

    Attributes:
        can_store: Whether ``read`` has found a usable timers table.
    """

    def __init__(self, outbox: sa.Table) -> None:
        self._outbox = outbox
        self._tables = standalone_tables(outbox.schema)
        self._key = {"owner_key": hashed_key(_MARKER, outbox.name), "name": _MARKER}
        self._select = TableSql(self._tables.timers, f"SELECT {{now}}, ({_PAYLOAD})")
        self._lock = TableSql(self._tables.timers, f"{_PAYLOAD} {{for_update}}")
        self.can_store = False

    def read(self, connection: sa.Connection, own: Destination | None = None) -> OutboxState:
        """Return the stored record, or else what the receipts show."""
        if not self.can_store:
            self.can_store = self._has_timers(connection) and self._is_beside_outbox(connection)
        if not self.can_store:
            return self._from_receipts(connection, own, database_time(connection, self._outbox))
        state = self.read_stored(connection)
        return state if state.is_stored else self._from_receipts(connection, own, _time(state.now))

    def read_stored(self, connection: sa.Connection) -> OutboxState:
        """Return the stored record, in one statement. The table must exist."""
        now, payload = self._select.on(connection).execute(connection, self._key).one()
        record = _decode(payload)
        return OutboxState(now=utc(now).timestamp(), record=record, is_stored=record is not None)

    def read_for_decision(
        self, connection: sa.Connection, own: Destination, started_at: float
    ) -> OutboxState:
        """Like ``read``, with the facts about a sender that started at this monotonic time."""
        state = self.read(connection, own)
        record = state.record
        if record is None:
            return state
        is_present = state.is_stored and record.present == own.name
        # This is stored, because the receipts are purged eventually.
        if not record.has_sent and self._has_sent(connection, record, state.now):
            state = attrs.evolve(state, record=attrs.evolve(record, has_sent=True), is_stored=False)
        if is_present or record.admitted_at.keys() == {own.name}:
            return state
        state = attrs.evolve(state, groups=self.groups(connection))
        if running_leases(record, state.now):  # they decide, so a large backlog is not scanned
            return state
        return attrs.evolve(state, has_older_rows=self._has_older_rows(connection, started_at))

    def update(
        self, connection: sa.Connection, own: Destination, started_at: float, change: RecordChange
    ) -> OutboxState:
        """Lock the row, change it, and return the state before that."""
        exists = self._lock.on(connection).execute(connection, self._key).first() is not None
        state = self.read_for_decision(connection, own, started_at)
        record = change(state)
        if record is None:
            return state
        timers = self._tables.timers
        payload = json.dumps(attrs.asdict(record))
        if exists:
            connection.execute(sa.update(timers).filter_by(**self._key).values(payload=payload))
            return state
        unused = ("outbox", "message_id", "event_type", "aggregate_type", "aggregate_id")
        insert = sa.insert(timers).values(
            **self._key,
            **dict.fromkeys(unused, _MARKER),
            kind=TimerKind.EVENT.value,
            payload=payload,
            created_at=_time(state.now),
            due_at=_time(state.now),
        )
        connection.execute(insert)
        return state

    def groups(self, connection: sa.Connection) -> list[str] | None:
        """Return the groups that have durable subscribers, unless they cannot be read."""
        subscriptions = if_readable(self._tables.subscriptions, connection)
        if subscriptions is None:
            return None
        return sorted(connection.scalars(sa.select(subscriptions.c.consumer_group).distinct()))

    def _has_timers(self, connection: sa.Connection) -> bool:
        try:
            return if_readable(self._tables.timers, connection) is not None
        except sa.exc.DBAPIError as error:
            if not is_permanent_failure(translate_error(error, connection, self._tables.timers)):
                raise
            return False  # an unrelated table has that name

    def _is_beside_outbox(self, connection: sa.Connection) -> bool:
        """A search path can lead to the timers of another schema, and so to another's record."""
        if schema_of(self._outbox, connection) is not None:
            return True
        select = TableSql(self._outbox, lambda backend: f"SELECT {backend.timers.current_schema}")
        schema = select.on(connection).execute(connection).scalar()
        names = sa.inspect(connection).get_table_names(schema)
        return (self._outbox.name in names) == (self._tables.timers.name in names)

    def _from_receipts(
        self, connection: sa.Connection, own: Destination | None, now: dt.datetime
    ) -> OutboxState:
        state = OutboxState(
            now=now.timestamp(), record=None, is_stored=False, can_store=self.can_store
        )
        if own is not None and not own.has_known_receipts:  # it would not recognize its own
            return state
        latest = read_sends(connection, self._outbox, until=now)
        if not latest:
            return state
        # A stray process may have sent all of those, and must not lock the earlier sender out.
        before = latest[0].sent_at - dt.timedelta(seconds=PROVISIONAL_SECONDS)
        earlier = read_sends(connection, self._outbox, until=before)
        earlier = earlier or read_sends(connection, self._outbox, until=now, is_oldest_first=True)
        sends = sorted([*earlier, *latest], key=lambda send: send.sent_at)
        has_group = any(send.kind == GROUP for send in sends)
        group = self._likely_group(connection, own) if has_group else ""
        named = [(_name_of(send, group, own), send.sent_at.timestamp()) for send in sends]
        record = record_from_receipts(named, state.now)
        # For an operator, the question is whether the latest sender owns the outbox.
        sender = own or Destination(name=record.present, derived_name=record.present)
        is_newcomer = sender.name in record.admitted_at.keys() - {record.earliest}
        if is_newcomer and self._has_left_rows(connection, sender, group, sends):
            named = [(name, sent_at) for name, sent_at in named if name != sender.name]
            record = record_from_receipts(named, state.now)
        return attrs.evolve(state, record=record, last_sent_at=dict(named))

    def _has_left_rows(
        self, connection: sa.Connection, own: Destination, group: str, sends: list[Send]
    ) -> bool:
        """Return whether a waiting row is older than all that ``own`` has sent in its last turn.

        A refused process still sends its own commits, so such receipts prove no admission.
        """
        oldest_age = self._oldest_age(connection)
        if oldest_age is None:
            return False
        # The time is read after the age, so that the rows of the same commit count as older.
        now = database_time(connection, self._outbox)
        waiting_since = now - dt.timedelta(seconds=oldest_age) + _CLOCK_ERROR
        # Under traffic, the latest sends do not reach back that far.
        earlier = read_sends(connection, self._outbox, until=waiting_since)
        for send in sorted([*earlier, *sends], key=lambda send: send.sent_at, reverse=True):
            name = _name_of(send, group, own)
            if name == own.name and send.stored_at <= waiting_since:
                return False
            if name != own.name and not own.shares_broker(name):
                break
        return True

    def _likely_group(self, connection: sa.Connection, own: Destination | None) -> str:
        """A receipt does not name its group, so a registered sender takes it for its own."""
        groups = self.groups(connection) or []
        if own is not None and own.group is not None and (own.group in groups or not groups):
            return own.group
        return groups[0] if groups and self._outbox.name not in groups else self._outbox.name

    def _has_sent(self, connection: sa.Connection, record: DestinationRecord, now: float) -> bool:
        columns = self._outbox.c
        query = sa.select(columns.sent_at).where(
            columns.sent_at.between(_time(record.admitted_at[record.present]), _time(now)),
            columns.status == OutboxStatus.SENT.value,
        )
        return connection.execute(query.order_by(columns.sent_at).limit(1)).first() is not None

    def _has_older_rows(self, connection: sa.Connection, started_at: float) -> bool:
        oldest_age = self._oldest_age(connection)
        return oldest_age is not None and oldest_age >= time.monotonic() - started_at

    def _oldest_age(self, connection: sa.Connection) -> float | None:
        statement = outbox_dialect(self._outbox, connection.dialect).statements.backlog
        oldest_age = statement.execute(connection).one().oldest_age
        return None if oldest_age is None else float(oldest_age)


class DestinationRecords:
    """Implements ``IDestinationRecords`` on the connections of a store."""

    def __init__(self, transactions: StoreTransactions) -> None:
        self._transactions = transactions

    @functools.cached_property
    def _row(self) -> DestinationRow:
        return DestinationRow(self._transactions.table)

    def read_destination(self, own: Destination, started_at: float) -> OutboxState:
        state = self._read_stored() if self._row.can_store else None
        if state is not None and state.record is not None and state.record.present == own.name:
            return state  # the usual check, which takes one statement
        try:
            return self._transactions.read(
                lambda connection: self._row.read_for_decision(connection, own, started_at)
            )
        except OutboxStoreError as error:
            if not is_permission_error(error):
                raise
            # Grants by column can allow sending, but not reading the receipts.
            return OutboxState(now=0.0, record=None, is_stored=False, can_store=False)

    def update_destination(
        self, own: Destination, started_at: float, change: RecordChange
    ) -> OutboxState:
        update = functools.partial(self._row.update, own=own, started_at=started_at, change=change)
        try:
            return self._transactions.write(update)
        except OutboxStoreError as error:
            if not is_unique_violation(error.__cause__):
                raise
        return self._transactions.write(update)  # another process has just inserted the row

    def latest_destinations(self, after: float | None) -> list[str]:
        outbox = self._transactions.table

        def read(connection: sa.Connection) -> list[Send]:
            now = database_time(connection, outbox)
            return read_sends(
                connection, outbox, until=now, after=None if after is None else _time(after)
            )

        return [_name_of(send, group="", own=None) for send in self._transactions.read(read)]

    def _read_stored(self) -> OutboxState | None:
        try:
            return self._transactions.read_latest(self._row.read_stored)
        except OutboxStoreError as error:
            if not is_permanent_failure(error):
                raise
            self._row.can_store = False  # the table or the grant may be gone
            return None


def _name_of(send: Send, group: str, own: Destination | None) -> str:
    if send.topic is not None:
        name = f"{send.kind}:{send.topic}"
    else:
        name = GROUP_PREFIX + group if send.kind == GROUP else send.kind
    return own.name if own is not None and name == own.derived_name else name


def _decode(payload: str | None) -> DestinationRecord | None:
    """A later release may add fields. A damaged record is replaced, like a missing one."""
    try:
        fields = json.loads(payload or "")
        record = DestinationRecord(
            **{name: fields[name] for name in attrs.fields_dict(DestinationRecord)}
        )
    except (ValueError, KeyError, TypeError):
        return None
    return record if record.present in record.admitted_at else None


def _time(unix_time: float) -> dt.datetime:
    return dt.datetime.fromtimestamp(unix_time, dt.UTC)
