"""Recurring events: a timer that moves to the next tick of a cron expression when it fires."""

import datetime as dt
import itertools
import logging
import zoneinfo
from collections.abc import Callable, Iterator
from typing import Literal

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.arguments import check_type, safe_repr
from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.domain import DomainEvent, uuid7_text
from pragmatic_ddd.domain.callables import check_synchronous, takes_arguments
from pragmatic_ddd.domain.identifiers import derived_uuid7_text
from pragmatic_ddd.domain.names import is_name
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_app.declarations.cron import expand, split_fixed_second, step_warnings
from pragmatic_ddd_sqlalchemy.dialects.batch_sql import time_text
from pragmatic_ddd_sqlalchemy.durable.rows import TimerRow
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_logger = logging.getLogger(__name__)

# A stored format: see ADR 0040.
AGGREGATE_TYPE = "pragmatic-ddd.recurring"

EventSource = type[DomainEvent] | DomainEvent | Callable[[dt.datetime], DomainEvent]
Missed = Literal["latest", "all"]


@attrs.define(kw_only=True, eq=False)
class RecurringEvent:
    """The arguments of ``Application.recurring``.

    Attributes:
        source: The application's ``source``.
        event_type: Its event's name, which keeps the timers of services with one outbox apart.
    """

    name: str = attrs.field(validator=is_name)
    cron: str
    timezone: str
    event: EventSource
    missed: Missed
    encoding: EventEncoding
    source: str
    event_type: str = attrs.field(init=False)
    _aliases: tuple[str, ...] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        check_type("cron", self.cron, str)
        check_type("timezone", self.timezone, str)
        if self.missed not in ("latest", "all"):
            raise self._error(f'missed must be "latest" or "all", got {safe_repr(self.missed)}')
        try:
            zoneinfo.ZoneInfo(self.timezone)
        except (KeyError, OSError, ValueError):
            expected = 'timezone must be an IANA name, such as "UTC" or "Europe/Berlin"'
            raise self._error(f"{expected}, got {self.timezone!r}") from None
        try:
            expanded = expand(self.cron)
            first = next(ticks(expanded, self.timezone, dt.datetime.now(dt.UTC)))
        except ImportError as error:
            raise self._error("cronsim is missing: pip install 'pragmatic-ddd[cron]'") from error
        except (StopIteration, ValueError) as error:
            raise self._error(
                'expected a cron expression (minute, hour, day, month, weekday) such as "0 3 * * '
                f'*", got {self.cron!r}: {str(error) or "it never matches"}'
            ) from None
        self.cron = expanded
        event = self.encoding.decode(self._message(first))
        self.event_type, self._aliases = event.event_type, event.event_aliases

    def warnings(self) -> list[Problem]:
        """Return a warning for each likely mistake in a valid expression."""
        return [
            warning(f"recurring event {self.name!r}: {found.problem}", found.fix)
            for found in step_warnings(self.cron)
        ]

    def key_in(self, timers: TimerRows, alias: str = "") -> str:
        """Return the ``owner_key`` of its timer."""
        return timers.key_of((AGGREGATE_TYPE, f"{alias or self.event_type} {self.name}"))

    def owns(self, timers: TimerRows, key: str) -> bool:
        """Return whether an ``owner_key`` is that of its timer, under any of its event's names."""
        return any(key == self.key_in(timers, alias) for alias in ("", *self._aliases))

    def register(self, timers: TimerRows, connection: sa.Connection) -> None:
        """Create its timer, or move it to the next tick of a changed schedule."""
        for problem in self.warnings():
            _logger.warning("%s", problem)
        key, now = (
            {"owner_key": self.key_in(timers), "name": self.name},
            timers.database_time(connection),
        )
        for alias in self._aliases:
            if (
                former := timers.lock(connection, self.key_in(timers, alias), self.name)
            ) is not None:
                timers.delete(connection, [former])
                moved = {
                    **former,
                    **key,
                    "event_type": self.event_type,
                    "created_at": time_text(connection, utc(former["created_at"])),
                    "due_at": time_text(connection, utc(former["due_at"])),
                    "fire_at": time_text(connection, utc(former["fire_at"] or former["due_at"])),
                }
                timers.put(connection, [moved], replace=False)
        row = timers.lock(connection, **key)
        if row is not None and (row["cron"], row["timezone"]) == (self.cron, self.timezone):
            return
        due = time_text(connection, next(ticks(self.cron, self.timezone, now)))
        values = {
            "kind": TimerKind.RECURRING.value,
            "message_id": uuid7_text(),
            "aggregate_type": AGGREGATE_TYPE,
            "aggregate_id": self.name,
            "event_type": self.event_type,
            "cron": self.cron,
            "timezone": self.timezone,
            "created_at": time_text(connection, now),
        }
        if row is not None and utc(row["due_at"]) <= now:
            _logger.warning(
                "recurring event %r has a new schedule, so its ticks since %s are skipped",
                *(self.name, utc(row["due_at"])),
            )
        # Another process may have created and fired it since the query.
        timers.put(connection, [key | values | {"due_at": due, "fire_at": due}], replace=bool(row))

    def tick(self, row: TimerRow, now: dt.datetime) -> tuple[OutboxMessage, dt.datetime]:
        """See ``IRecurringEvent``. The row has the schedule of the process that started last."""
        due, schedule = utc(row["due_at"]), (row["cron"] or "", row["timezone"] or "")
        if due > now:  # an operator has fired it
            return self._message(now), due
        if self.missed == "latest" and (latest := _latest_tick(schedule, due, now)) > due:
            _logger.warning(
                "recurring event %r has missed its ticks since %s, and fires only that of %s",
                *(self.name, due, latest),
            )
            due = latest
        return self._message(due, self._tick_id(row, due)), next(ticks(*schedule, due))

    def _tick_id(self, row: TimerRow, tick: dt.datetime) -> str:
        """Return the same id whenever a tick fires, so that a repetition is a duplicate.

        Services in two databases can agree in all names. The timer's own random id separates them.
        """
        names = self.source, row["owner_key"], row["name"], row["event_type"]
        return derived_uuid7_text(tick, *names, row["message_id"])

    def _message(self, tick: dt.datetime, event_id: str = "") -> OutboxMessage:
        event: object = self.event
        if isinstance(event, type) and issubclass(event, DomainEvent):
            try:
                event = event(aggregate_id=self.name)
            except TypeError as error:
                raise self._error(
                    f"{error}; pass a function, as in event=lambda tick: ..."
                ) from error
        elif callable(event) and takes_arguments(event, 1):
            check_synchronous("event", event)
            event = event(tick.astimezone(zoneinfo.ZoneInfo(self.timezone)))
        if not isinstance(event, DomainEvent):
            raise self._error(
                "event must be an event, an event class, or a function that takes the tick's time "
                f"and returns an event, got {safe_repr(event)}"
            )
        return self.encoding.encode_occurrence(
            event, tick, aggregate_type=AGGREGATE_TYPE, event_id=event_id
        )

    def _error(self, problem: str) -> ConfigurationError:
        return ConfigurationError([f"recurring event {self.name!r}: {problem}"])


def ticks(cron: str, timezone: str, after: dt.datetime) -> Iterator[dt.datetime]:
    """Return the later times that match, in UTC. Raise ``ValueError`` for an invalid expression."""
    import cronsim  # needs the cron extra

    # cronsim adjusts only five fields to daylight saving time, so the second is added afterwards.
    second, expression = split_fixed_second(cron)
    offset = dt.timedelta(seconds=second)
    start = (after - offset).astimezone(zoneinfo.ZoneInfo(timezone))
    try:
        found = (utc(match) + offset for match in cronsim.CronSim(expression, start))
    except cronsim.CronSimError as error:
        raise ValueError(str(error)) from error
    # Within an hour that the clocks repeat, cronsim also returns times of its first occurrence.
    return (tick for tick in found if tick > after)


def _latest_tick(schedule: tuple[str, str], due: dt.datetime, now: dt.datetime) -> dt.datetime:
    """Search growing windows, because iterating backward omits a tick that the clocks skip."""
    window, start = dt.timedelta(minutes=1), now
    while start > due:
        start, window = max(now - window, due), window * 4
        if found := list(itertools.takewhile(now.__ge__, ticks(*schedule, start))):
            return found[-1]
    return due
