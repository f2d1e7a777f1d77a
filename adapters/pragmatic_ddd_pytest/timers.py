"""Fires one test's timers with the production code, on the test's clock."""

import contextlib
import datetime as dt
import functools
from collections.abc import Callable, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.timers import TimerChange, TimerKind
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_pytest.rows import RecordedRows, Transactions
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.durable.rows import TimerRow
from pragmatic_ddd_sqlalchemy.primitives.sql import as_rows
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.timers.store import message_in
from pragmatic_ddd_sqlalchemy.timers.timeout_holds import is_not_held


class ManualTimers:
    """The timers and saga instances of one test. No table is read until the test has used one."""

    def __init__(
        self, setup: DurableSetup, rows: RecordedRows, now: Callable[[], dt.datetime]
    ) -> None:
        self._setup = setup
        self._rows = rows
        self._table = setup.tables.timers
        self._transactions = Transactions(rows, self._table)
        self._now = now
        self._started_at = now()
        self._is_used = False
        self._shifted: dict[dt.datetime, dt.datetime] = {}  # so that equal times stay equal

    @contextlib.contextmanager
    def scoped_to(self, outbox: str) -> Iterator[None]:
        """Store the rows under the name of the test's consumer group, and then delete them."""
        timers = self._setup.timers
        with timers.scoped(outbox=outbox, clock=self._clock, on_applied=self._shift):
            yield
        if self._is_used:
            tables = self._table, timers.tables.sagas
            self._rows.clean_up(
                [sa.delete(defined_table).filter_by(outbox=outbox) for defined_table in tables]
            )

    def register_recurring(self) -> None:
        """Create the missing timers of recurring events. Call it before the clock moves."""
        if self._setup.recurring:
            self._transactions.write(self._setup.register_recurring)

    def scheduled(self) -> list[OutboxMessage]:
        """Return the scheduled events and timeouts that have not fired."""
        kinds = self._table.c.kind.in_([TimerKind.EVENT.value, TimerKind.TIMEOUT.value])
        return [message_in(row) for row in self._waiting(kinds)]

    def next_due(self) -> dt.datetime | None:
        """Return when the first timer fires."""
        return next((utc(row["fire_at"]) for row in self._first() if row["fire_at"]), None)

    def fire(self, deliveries: SqlAlchemyDeliveryStore) -> None:
        """Fire the first timer, which must be due, and the due ones of its kind."""
        __tracebackhide__ = True
        (first,) = self._first()
        # The test's clock says nothing about the age of an outbox row.
        fire = self._setup.firing({"relay", "consume"}, deliveries, waits_for_outbox=False).fire
        result = self._transactions.write(functools.partial(fire, kind=TimerKind(first["kind"])))
        failed = result.failed if result else [first["message_id"]]
        if failed:
            (row,) = self._waiting(self._table.c.message_id == failed[0])
            reason = row["last_error"] or (
                f"an open transaction has locked it, or {row['event_type']} is missing from "
                "Application.service(events=[...])"
            )
            raise RuntimeError(
                f"timer {row['name']!r} of {row['aggregate_type']} {row['aggregate_id']!r} cannot "
                f"fire: {reason}"
            )

    def _first(self) -> list[TimerRow]:
        """Return the first timer that waits only for its time, if there is one."""
        timers = self._setup.timers
        return self._waiting(is_not_held(timers, group=timers.outbox), limit=1)

    def _waiting(self, *where: sa.ColumnElement[bool], limit: int | None = None) -> list[TimerRow]:
        if not self._is_used:
            return []
        columns = self._table.c
        query = sa.select(self._table).where(
            columns.outbox == self._setup.timers.outbox, columns.fire_at.is_not(None), *where
        )
        query = query.order_by(columns.fire_at, columns.message_id).limit(limit)
        return self._transactions.read(
            lambda connection: as_rows(TimerRow, connection.execute(query))
        )

    def _clock(self, _: dt.datetime) -> dt.datetime:
        self._is_used = True  # every write reads the clock first
        return self._now()

    def _shift(self, connection: sa.Connection, changes: Sequence[TimerChange]) -> None:
        """Subtract the test's running time from an ``at`` that came from ``datetime.now()``.

        Otherwise ``advance(delay)`` would stop just short of ``datetime.now(UTC) + delay``. The
        microseconds identify a fixed date and a time from the test's clock, which stay exact.
        """
        now = self._now()
        real = dt.datetime.now(dt.UTC)
        elapsed = max(real - (now if real >= now else self._started_at), dt.timedelta())
        exact = 0, dt.time.max.microsecond, now.microsecond, self._started_at.microsecond
        for change in changes:
            at = change.due
            if change.message and isinstance(at, dt.datetime) and at.microsecond not in exact:
                update = sa.update(self._table).filter_by(message_id=change.message.message_id)
                shifted = self._shifted.setdefault(at, utc(at) - elapsed)
                connection.execute(update.values(fire_at=max(now, shifted)))
