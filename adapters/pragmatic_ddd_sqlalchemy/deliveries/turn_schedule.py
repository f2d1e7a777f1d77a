"""The rate limit table, which holds each subscriber's last booked turn.

The row holds neither the limit nor the next turn, so a changed limit applies at once. A limit with
a burst has two further rows, under names that are derived from the subscriber's; see ``LastTurns``.
"""

import datetime as dt
import time

import sqlalchemy as sa

from pragmatic_ddd.application.durable.bursts import Burst, LastTurns
from pragmatic_ddd.application.durable.rate_limiter import Booking, ClockReading, TurnRequest
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import BatchSql, time_text
from pragmatic_ddd_sqlalchemy.dialects.table_sql import TableSql
from pragmatic_ddd_sqlalchemy.durable.tables import hashed_key
from pragmatic_ddd_sqlalchemy.durable.transactions import ITransactions
from pragmatic_ddd_sqlalchemy.rows import utc

_HAS_KEY = "consumer_group = :group AND subscriber = :subscriber"
_BOOK = """
WITH booked AS (
    INSERT INTO {table} AS t (consumer_group, subscriber, last_turn_at)
    VALUES (:group, :subscriber,
        {now} + make_interval(secs => :earliest) + make_interval(secs => :span))
    ON CONFLICT (consumer_group, subscriber) DO UPDATE
    SET last_turn_at = make_interval(secs => :span) + GREATEST(
        t.last_turn_at + make_interval(secs => :interval), {now} + make_interval(secs => :earliest))
    WHERE t.last_turn_at + make_interval(secs => :interval)
        <= {now} + make_interval(secs => :latest)
    RETURNING last_turn_at
)
SELECT (SELECT last_turn_at FROM booked),
    (SELECT last_turn_at FROM {table}
        WHERE consumer_group = CAST(:group AS varchar)
        AND subscriber = CAST(:subscriber AS varchar)),
    {now}
"""
_INSERT = """
INSERT INTO {table} (consumer_group, subscriber, last_turn_at)
VALUES (:group, :subscriber, '2000-01-01 00:00:00.000000')
"""
_INSERT_OR_LOCK = {
    "postgresql": _INSERT
    + "ON CONFLICT (consumer_group, subscriber) DO UPDATE SET subscriber = excluded.subscriber",
    "mysql": _INSERT + "ON DUPLICATE KEY UPDATE last_turn_at = last_turn_at",
    "sqlite": _INSERT + "ON CONFLICT DO NOTHING",
}
_READ = "SELECT last_turn_at, {now} FROM {table} WHERE {has_key} {for_update}"
_READ_WITH_BURST = """SELECT subscriber, last_turn_at, {now} AS clock FROM {table}
WHERE consumer_group = :group AND subscriber IN (:even, :even_with_burst, :steady) {for_update}"""
_UPDATE = "UPDATE {table} SET last_turn_at = :last_turn_at WHERE {has_key}"


class SqlAlchemyTurnSchedule:
    """Implements ``ITurnSchedule``. Thread-safe."""

    def __init__(
        self, transactions: ITransactions, table: sa.Table, group: str, subscriber: str
    ) -> None:
        self._transactions = transactions
        self._key = {"group": group, "subscriber": subscriber}
        self._book = TableSql(table, {"postgresql": _BOOK})
        self._insert_or_lock = TableSql(table, _INSERT_OR_LOCK)
        self._read = TableSql.portable(table, _READ, {"has_key": _HAS_KEY})
        self._update = TableSql.portable(table, _UPDATE, {"has_key": _HAS_KEY})
        self._digest = hashed_key(subscriber)  # a name can be as long as the column
        self._read_with_burst = TableSql.portable(table, _READ_WITH_BURST)
        self._replace = BatchSql(table).insert(
            "consumer_group subscriber last_turn_at", or_replace="last_turn_at"
        )

    def book(self, request: TurnRequest) -> Booking:
        """See ``ITurnSchedule.book``."""
        if (burst := request.burst) is not None:
            return self._transactions.write(
                lambda connection: self._book_with_burst(connection, request, burst)
            )
        if self._transactions.has_writing_ctes:
            return self._transactions.single(
                lambda connection: self._book_in_one_statement(connection, request)
            )
        return self._transactions.write(
            lambda connection: self._book_in_transaction(connection, request)
        )

    def _book_in_one_statement(self, connection: sa.Connection, request: TurnRequest) -> Booking:
        span = (request.turns - 1) * request.interval
        parameters = {
            **self._key,
            "span": span,
            "interval": request.interval,
            "earliest": request.earliest,
            "latest": request.latest,
        }
        statement = self._book.on(connection)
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
        # Lock first: MySQL's clock shows the start of a statement, however long that has waited.
        self._insert_or_lock.on(connection).execute(connection, self._key)
        statement = self._read.on(connection)
        sent_at = time.monotonic()
        previous, now = statement.execute(connection, self._key).one()
        clock = ClockReading(utc(now).timestamp(), sent_at, time.monotonic())
        first_turn = max(
            utc(previous).timestamp() + request.interval, clock.database_time + request.earliest
        )
        is_granted = first_turn <= clock.database_time + request.latest
        if is_granted:
            last_turn = first_turn + (request.turns - 1) * request.interval
            stored = time_text(connection, dt.datetime.fromtimestamp(last_turn, dt.UTC))
            self._update.on(connection).execute(connection, {**self._key, "last_turn_at": stored})
        return Booking(first_turn, is_granted, clock)

    def _book_with_burst(
        self, connection: sa.Connection, request: TurnRequest, burst: Burst
    ) -> Booking:
        group = self._key["group"]
        # A stored format: see ADR 0040.
        row_names = {
            "even": self._key["subscriber"],
            "even_with_burst": f"burst/{self._digest}/even/{burst.size}",
            "steady": f"burst/{self._digest}/steady",
        }
        self._insert_or_lock.on(connection).execute(connection, self._key)
        statement = self._read_with_burst.on(connection)
        sent_at = time.monotonic()
        rows = statement.execute(connection, {"group": group, **row_names}).all()
        clock = ClockReading(utc(rows[0].clock).timestamp(), sent_at, time.monotonic())
        times = {row.subscriber: utc(row.last_turn_at).timestamp() for row in rows}
        last = LastTurns(**{field: times.get(name, 0.0) for field, name in row_names.items()})
        earliest = clock.database_time + request.earliest
        first_turn = burst.first_turn(last, earliest)
        is_granted = first_turn <= clock.database_time + request.latest
        if is_granted:
            booked = burst.after_booking(last, earliest, request.turns)
            changes = [
                {
                    "consumer_group": group,
                    "subscriber": row_names[field],
                    "last_turn_at": time_text(connection, dt.datetime.fromtimestamp(turn, dt.UTC)),
                }
                for field, turn in booked._asdict().items()
            ]
            self._replace.execute(connection, changes)
        return Booking(first_turn, is_granted, clock)
