"""Filters on outbox messages, and their translation into SQL that can use the table's indexes."""

import datetime as dt
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.configuration.setting_types import parse_datetime
from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr
from pragmatic_ddd.domain.events import is_default_job_key
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import UNSENT, every_row
from pragmatic_ddd_sqlalchemy.rows import truncated
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

_ENDED = frozenset({OutboxStatus.SENT, OutboxStatus.SKIPPED})


def check_instant(name: str, value: dt.datetime) -> None:
    """Raise ``TypeError`` or ``ValueError`` for anything but an aware ``datetime``."""
    check_type(name, value, dt.datetime)
    if value.utcoffset() is None:
        raise ValueError(f"{name} must have a time zone, such as tzinfo=datetime.UTC, got {value}")


def parse_instant(text: str, *, is_end: bool) -> dt.datetime:
    """Parse one end of a time range in ISO 8601, which is in UTC unless it has an offset.

    A range includes both ends, so a date means the start of that day, or with ``is_end`` its end.

    Raises:
        ValueError: The text is neither a date nor a time.
        OverflowError: In UTC, the time is outside the years 1 to 9999.
    """
    default_time = dt.time.max if is_end else dt.time.min
    try:
        day = dt.date.fromisoformat(text)
    except ValueError:
        instant = parse_datetime(text, default_time)
        return instant.replace(tzinfo=instant.tzinfo or dt.UTC).astimezone(dt.UTC)
    return dt.datetime.combine(day, default_time, dt.UTC)


def check_range(since: dt.datetime | None, until: dt.datetime | None, prefix: str = "") -> None:
    """Check the ends of a time range, each of which may be open."""
    for name, value in (("since", since), ("until", until)):
        if value is not None:
            check_instant(prefix + name, value)
    if since is not None and until is not None and since > until:
        raise ValueError(f"{prefix}since ({since}) must not be after {prefix}until ({until})")


def is_stored_as_job(event_type: str, aggregate_type: str, aggregate_id: str) -> bool:
    """Return whether a message is a job, as far as its row shows without the application."""
    if aggregate_type == TICK_AGGREGATE_TYPE:
        return is_default_job_key(aggregate_id)
    return aggregate_type == event_type


def _statuses(given: Iterable[OutboxStatus]) -> frozenset[OutboxStatus]:
    values = [given] if isinstance(given, str) else list(given)
    if unknown := [status for status in values if status not in list(OutboxStatus)]:
        raise ValueError(
            f"statuses must be among {', '.join(OutboxStatus)}, got {safe_repr(unknown[0])}"
        )
    return frozenset(map(OutboxStatus, values))


@attrs.frozen(kw_only=True)
class MessageFilter:
    """Selects the messages that meet all given conditions. Time ranges include both ends.

    Attributes:
        statuses: Any of these statuses. If empty, any status.
        event_type: The exact event name.
        aggregate_type: The exact aggregate name.
        aggregate_id: The exact aggregate id.
        error: Text that the last error contains, ignoring the case of ASCII letters.
        since: The earliest time at which the message was stored.
        until: The latest such time.
        sent_since: The earliest time at which the message was marked SENT or SKIPPED.
        sent_until: The latest such time. Neither matches an unconfirmed message.
        only_unconfirmed: Only the messages that a connector may not have sent yet.

    Raises:
        TypeError: A condition has the wrong type.
        ValueError: A text is empty, a time is naive, or a range ends before it starts.
    """

    statuses: Collection[OutboxStatus] = attrs.field(default=(), converter=_statuses)
    event_type: str | None = None
    aggregate_type: str | None = None
    aggregate_id: str | None = None
    error: str | None = None
    since: dt.datetime | None = None
    until: dt.datetime | None = None
    sent_since: dt.datetime | None = None
    sent_until: dt.datetime | None = None
    only_unconfirmed: bool = False

    def __attrs_post_init__(self) -> None:
        for name in ("event_type", "aggregate_type", "aggregate_id", "error"):
            if (text := getattr(self, name)) is not None:
                check_type(name, text, str)
                # An unset shell variable must not select everything.
                if not text or truncated(text, len(text)) != text:
                    raise ValueError(
                        f"{name} must be non-empty text without NUL or lone surrogates, "
                        f"got {safe_repr(text)}"
                    )
        check_type("only_unconfirmed", self.only_unconfirmed, bool)
        check_range(self.since, self.until)
        check_range(self.sent_since, self.sent_until, "sent_")


@attrs.frozen
class FilterSql:
    """Builds filtered queries on one outbox table."""

    table: sa.Table
    dialect: sa.Dialect

    def select(
        self, where: MessageFilter, *columns: sa.ColumnElement[Any]
    ) -> "sa.Select[*tuple[Any, ...]]":
        """Return a query for columns of the matching rows."""
        query = sa.select(*columns).select_from(self.table).where(*self.conditions(where))
        if not self._is_unsent(where):
            return query
        suffix = "hindered" if where.statuses == {OutboxStatus.FAILED} else "unsent"
        sql = backend_of(self.dialect).operations
        return sql.by_outbox_index(query, self.table, suffix, self.dialect)

    def conditions(self, where: MessageFilter) -> Iterator[sa.ColumnElement[bool] | sa.TextClause]:
        """Return the conditions of the WHERE clause."""
        columns = self.table.c
        # The planner uses a partial index only if it finds the predicate with literal values.
        if where.statuses:
            choices = " OR ".join(f"status = '{status}'" for status in sorted(where.statuses))
            yield sa.text(f"({choices})")
        if self._is_unsent(where):
            yield sa.text(UNSENT)
        elif where.aggregate_id is not None and "receipt" in columns:  # not a timer or a delivery
            yield every_row(self.table)
        for name in ("event_type", "aggregate_type", "aggregate_id"):
            if (key := getattr(where, name)) is not None:
                yield columns[name] == key
        if where.error is not None:
            yield columns.last_error.icontains(where.error, autoescape=True)
        yield from self._time_conditions(where)

    def _time_conditions(self, where: MessageFilter) -> Iterator[sa.ColumnElement[bool]]:
        columns = self.table.c
        for name, since, until in (
            ("created_at", where.since, where.until),
            ("sent_at", where.sent_since, where.sent_until),
        ):
            if since is not None:
                yield columns[name] >= self.stored(since)
            if until is not None:
                yield columns[name] <= self.stored(until)
        if where.sent_since is not None or where.sent_until is not None:
            yield columns.sent_at < self.stored(UNCONFIRMED_AT)
        if where.only_unconfirmed:
            yield columns.sent_at == self.stored(UNCONFIRMED_AT)

    def _is_unsent(self, where: MessageFilter) -> bool:
        return bool(where.statuses) and _ENDED.isdisjoint(where.statuses)

    def stored(self, instant: dt.datetime) -> dt.datetime:
        """Return a time in the form that the database compares with its columns."""
        return backend_of(self.dialect).operations.comparable_time(instant.astimezone(dt.UTC))
