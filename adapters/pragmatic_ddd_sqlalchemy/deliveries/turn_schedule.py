"""The rate limit table, which holds each subscriber's last booked turn, and the table of bursts.

The first holds neither the limit nor the next turn, so a changed limit applies at once. Every
booking locks and advances its row. A limit with a burst also writes its schedules to the second
table. They are void once their even turn differs from the last booked one, because a process
without a burst has then booked.
"""

import datetime as dt
import time

import sqlalchemy as sa

from pragmatic_ddd.application.durable.bursts import Burst, LastTurns
from pragmatic_ddd.application.durable.rate_limiter import Booking, ClockReading, TurnRequest
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import sets_only
from pragmatic_ddd_sqlalchemy.deliveries.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.durable.tables import burst_table
from pragmatic_ddd_sqlalchemy.errors import is_missing_table_error, is_permission_error
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.batch_sql import BatchSql, time_parameter, time_text
from pragmatic_ddd_sqlalchemy.statements.table_sql import TableSql

_NANOSECONDS = 1e9  # per second
_HAS_KEY = "consumer_group = :group AND subscriber = :subscriber"
_READ = "SELECT last_turn_at, {now} FROM {table} WHERE {has_key} {for_update}"
_READ_BURST = """
SELECT burst_size, steady_interval_ns, even_interval_ns,
    steady_turn_at, even_turn_at, started_at, calls
FROM {table} WHERE {has_key}
"""
_UPDATE = "UPDATE {table} SET last_turn_at = :last_turn_at WHERE {has_key}"


class SqlAlchemyTurnSchedule:
    """Implements ``ITurnSchedule``. Thread-safe."""

    def __init__(
        self, transactions: ITransactions, table: sa.Table, group: str, subscriber: str
    ) -> None:
        self._transactions = transactions
        self._key = {"group": group, "subscriber": subscriber}
        book = transactions.shortcuts.book_turn
        self._book = None if book is None else TableSql(table, book.sql)
        self._book_fields = frozenset[str]() if book is None else book.book_fields
        self._insert_or_lock = TableSql(table, lambda backend: backend.deliveries.lock_last_turn)
        self._read = TableSql(table, _READ, {"has_key": _HAS_KEY})
        self._update = TableSql(table, _UPDATE, {"has_key": _HAS_KEY})
        self._bursts = burst_table(sa.MetaData(), table.schema)
        self._read_burst = TableSql(self._bursts, _READ_BURST, {"has_key": _HAS_KEY})
        columns = self._bursts.c.keys()
        values = [name for name in columns if name not in self._bursts.primary_key.columns]
        self._replace_burst = BatchSql(self._bursts).insert(
            " ".join(columns), or_replace=" ".join(values)
        )

    def book(self, request: TurnRequest) -> Booking:
        """See ``ITurnSchedule.book``."""
        if request.burst is not None:
            return self._book_with_burst(request, request.burst)
        booking = self._book_without_burst(request)
        if booking.is_granted or not booking.waits_for_burst(request):
            return booking
        # An earlier limit had a burst. If it was lower, converting its turns shortens the wait.
        try:
            return self._book_with_burst(request, Burst(1, request.interval, request.interval))
        except OutboxStoreError as error:
            if is_missing_table_error(error, self._bursts) or is_permission_error(error):
                return booking  # this limit does not require that table, and the wait is logged
            raise

    def _book_with_burst(self, request: TurnRequest, burst: Burst) -> Booking:
        return self._transactions.write(
            lambda connection: self._book_in_both_tables(connection, request, burst)
        )

    def _book_without_burst(self, request: TurnRequest) -> Booking:
        if (book := self._book) is not None and sets_only(request, self._book_fields):
            return self._transactions.single(
                lambda connection: self._book_in_one_statement(connection, book, request)
            )
        return self._transactions.write(
            lambda connection: self._book_in_transaction(connection, request)
        )

    def _book_in_one_statement(
        self, connection: sa.Connection, book: TableSql, request: TurnRequest
    ) -> Booking:
        span = (request.turns - 1) * request.interval
        parameters = {
            **self._key,
            "span": span,
            "interval": request.interval,
            "earliest": request.earliest,
            "latest": request.latest,
        }
        statement = book.on(connection)
        sent_at = time.monotonic()
        booked, previous, now = statement.execute(connection, parameters).one()
        clock = ClockReading(utc(now).timestamp(), sent_at, time.monotonic())
        if booked is not None:
            return Booking(utc(booked).timestamp() - span, is_granted=True, clock=clock)
        # The statement's snapshot may lack a concurrent booking.
        first_turn = clock.database_time + request.latest
        if previous is not None:
            first_turn = max(first_turn, utc(previous).timestamp() + request.interval)
        return Booking(first_turn, is_granted=False, clock=clock)

    def _book_in_transaction(self, connection: sa.Connection, request: TurnRequest) -> Booking:
        previous, clock = self._lock_last_turn(connection)
        first_turn = max(previous + request.interval, clock.database_time + request.earliest)
        is_granted = first_turn <= clock.database_time + request.latest
        if is_granted:
            self._store_last_turn(connection, first_turn + (request.turns - 1) * request.interval)
        return Booking(first_turn, is_granted, clock)

    def _book_in_both_tables(
        self, connection: sa.Connection, request: TurnRequest, burst: Burst
    ) -> Booking:
        # Limits are compared as they are stored. Not every server returns a float unchanged.
        limit = {
            "burst_size": burst.size,
            "steady_interval_ns": round(burst.interval * _NANOSECONDS),
            "even_interval_ns": round(burst.even_interval * _NANOSECONDS),
        }
        burst = _stored_limit(**limit)
        even, clock = self._lock_last_turn(connection)
        stored = self._read_schedules(connection, even)
        last = burst.converted(stored, clock.database_time + request.reach)
        earliest = clock.database_time + request.earliest
        first_turn = burst.first_turn(last, earliest)
        is_granted = first_turn <= clock.database_time + request.latest
        if is_granted:
            last = burst.after_booking(last, earliest, request.turns)
        if last != stored:  # also after a rejection, so that a conversion is done only once
            self._store_last_turn(connection, last.even)
            self._store_schedules(connection, limit, last)
        return Booking(first_turn, is_granted, clock)

    def _lock_last_turn(self, connection: sa.Connection) -> tuple[float, ClockReading]:
        # Lock first: MySQL's clock shows the start of a statement, however long that has waited.
        self._insert_or_lock.on(connection).execute(connection, self._key)
        statement = self._read.on(connection)
        sent_at = time.monotonic()
        last_turn, now = statement.execute(connection, self._key).one()
        clock = ClockReading(utc(now).timestamp(), sent_at, time.monotonic())
        return utc(last_turn).timestamp(), clock

    def _store_last_turn(self, connection: sa.Connection, turn: float) -> None:
        moment = dt.datetime.fromtimestamp(turn, dt.UTC)
        parameters = {**self._key, "last_turn_at": time_parameter(connection, moment)}
        self._update.on(connection).execute(connection, parameters)

    def _read_schedules(self, connection: sa.Connection, even: float) -> LastTurns:
        row = self._read_burst.on(connection).execute(connection, self._key).one_or_none()
        if row is None or utc(row.even_turn_at).timestamp() != even:
            return LastTurns.starting_at(even)
        return LastTurns(
            even=even,
            steady=utc(row.steady_turn_at).timestamp(),
            burst=_stored_limit(row.burst_size, row.steady_interval_ns, row.even_interval_ns),
            start=utc(row.started_at).timestamp(),
            calls=row.calls,
        )

    def _store_schedules(
        self, connection: sa.Connection, limit: dict[str, int], last: LastTurns
    ) -> None:
        row = {
            "consumer_group": self._key["group"],
            "subscriber": self._key["subscriber"],
            **limit,
            "steady_turn_at": _turn_text(connection, last.steady),
            "even_turn_at": _turn_text(connection, last.even),
            "started_at": _turn_text(connection, last.start),
            "calls": last.calls,
        }
        self._replace_burst.execute(connection, [row])


def _stored_limit(burst_size: int, steady_interval_ns: int, even_interval_ns: int) -> Burst:
    return Burst(burst_size, steady_interval_ns / _NANOSECONDS, even_interval_ns / _NANOSECONDS)


def _turn_text(connection: sa.Connection, turn: float) -> str:
    return time_text(connection, dt.datetime.fromtimestamp(turn, dt.UTC))
