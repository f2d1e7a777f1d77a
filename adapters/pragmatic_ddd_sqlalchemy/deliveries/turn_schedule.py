"""The rate limit table, which holds each subscriber's last booked turn.

The row holds neither the limit nor the next turn, so a changed limit applies at once. A limit with
a burst has two further rows, under names that are derived from the subscriber's. One holds the
steady turn. The other has the limit in its name and a copy of the even turn, which differs once a
process without a burst has booked; see ``LastTurns``. A lower limit leaves the row of a higher
one in place, so that the higher limit still knows of its own last burst.
"""

import datetime as dt
import math
import time
from collections.abc import Iterable, Mapping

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
WHERE consumer_group = :group AND (subscriber = :subscriber OR subscriber LIKE :pattern)
{for_update}"""
_UPDATE = "UPDATE {table} SET last_turn_at = :last_turn_at WHERE {has_key}"
_DELETE = "DELETE FROM {table} WHERE {has_key}"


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
        self._delete = TableSql.portable(table, _DELETE, {"has_key": _HAS_KEY})
        # A stored format: see ADR 0040. A subscriber's name can be as long as the column.
        self._prefix = f"burst/{hashed_key(subscriber)}/"
        self._steady_name = f"{self._prefix}steady"
        self._limit_prefix = f"{self._prefix}limit/"
        self._read_with_burst = TableSql.portable(table, _READ_WITH_BURST)
        self._replace = BatchSql(table).insert(
            "consumer_group subscriber last_turn_at", or_replace="last_turn_at"
        )

    def book(self, request: TurnRequest) -> Booking:
        """See ``ITurnSchedule.book``."""
        burst = request.burst
        if burst is None:
            booking = self._book_without_burst(request)
            if booking.is_granted or not booking.waits_for_burst(request):
                return booking
            # An earlier limit had a burst. If it was lower, converting its turns shortens the wait.
            burst = Burst(1, request.interval, request.interval)
        return self._transactions.write(
            lambda connection: self._book_with_burst(connection, request, burst)
        )

    def _book_without_burst(self, request: TurnRequest) -> Booking:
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
        self._insert_or_lock.on(connection).execute(connection, self._key)
        statement = self._read_with_burst.on(connection)
        sent_at = time.monotonic()
        rows = statement.execute(connection, {**self._key, "pattern": f"{self._prefix}%"}).all()
        clock = ClockReading(utc(rows[0].clock).timestamp(), sent_at, time.monotonic())
        times = {row.subscriber: utc(row.last_turn_at).timestamp() for row in rows}
        stored = self._last_turns(times)
        booked_until = clock.database_time + request.reach
        own_last_turn = times.get(self._name_of(burst), -math.inf)
        # Until then, converting a lower limit's turns would renew a burst that this one has used.
        burst_earned_at = own_last_turn + burst.size * burst.interval
        last = stored if booked_until < burst_earned_at else burst.converted(stored, booked_until)
        earliest = clock.database_time + request.earliest
        first_turn = burst.first_turn(last, earliest)
        is_granted = first_turn <= clock.database_time + request.latest
        if is_granted:
            last = burst.after_booking(last, earliest, request.turns)
        if last != stored:  # also after a rejection, so that a conversion is done only once
            self._store(connection, last, burst, existing_names=times)
        return Booking(first_turn, is_granted, clock)

    def _last_turns(self, times: Mapping[str, float]) -> LastTurns:
        even = times[self._key["subscriber"]]
        burst = None
        for name, turn in times.items():
            if name.startswith(self._limit_prefix) and turn == even:
                burst = self._limit_named(name)
        return LastTurns(even, times.get(self._steady_name, even), burst)

    def _name_of(self, burst: Burst) -> str:
        return f"{self._limit_prefix}{burst.size}/{burst.interval}/{burst.even_interval}"

    def _limit_named(self, name: str) -> Burst:
        size, interval, even_interval = name.removeprefix(self._limit_prefix).split("/")
        return Burst(int(size), float(interval), float(even_interval))

    def _store(
        self,
        connection: sa.Connection,
        last: LastTurns,
        burst: Burst,
        existing_names: Iterable[str],
    ) -> None:
        times = {
            self._key["subscriber"]: last.even,
            self._name_of(burst): last.even,
            self._steady_name: last.steady,
        }
        for name in existing_names:
            is_higher_limit = (
                name.startswith(self._limit_prefix)
                and self._limit_named(name).even_interval < burst.even_interval
            )
            if name not in times and not is_higher_limit:
                self._delete.on(connection).execute(connection, {**self._key, "subscriber": name})
        changes = [
            {
                "consumer_group": self._key["group"],
                "subscriber": name,
                "last_turn_at": time_text(connection, dt.datetime.fromtimestamp(turn, dt.UTC)),
            }
            for name, turn in times.items()
        ]
        self._replace.execute(connection, changes)
