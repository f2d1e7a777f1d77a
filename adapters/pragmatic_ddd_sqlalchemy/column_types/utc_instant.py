"""A timestamp column type that returns aware UTC values with microseconds on every database.

SQLAlchemy's ``DateTime(timezone=True)`` returns naive values on MySQL, MariaDB and SQLite, and the
first two also lose the microseconds. Use this type instead::

    sa.Column("paid_at", UtcInstantType())
"""

import datetime as dt
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError
from pragmatic_ddd_sqlalchemy.tables import instant

# An upper bound on the UTC offset of a session's time zone.
_MAX_UTC_OFFSET = dt.timedelta(hours=16)
_FIRST = dt.datetime.min.replace(tzinfo=dt.UTC) + _MAX_UTC_OFFSET
_LAST = dt.datetime.max.replace(tzinfo=dt.UTC) - _MAX_UTC_OFFSET


class UtcInstantType(sa.types.TypeDecorator[dt.datetime]):
    """Stores aware datetimes in UTC, and rejects naive ones.

    For example::

        paid_at: orm.Mapped[datetime | None] = orm.mapped_column(UtcInstantType())

    Values keep their microseconds. The column is a ``TIMESTAMP WITH TIME ZONE`` on PostgreSQL,
    ``DATETIME(6)`` on MySQL and MariaDB, and ``DATETIME`` on SQLite.

    Notes:
        The first and last 16 hours of Python's datetime range are also rejected. PostgreSQL returns
        values in the session's time zone, where they could fall in the year 0 or 10000.
    """

    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def __init__(self) -> None:
        super().__init__()

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[dt.datetime]:
        return instant()

    def process_bind_param(
        self, value: dt.datetime | None, dialect: sa.Dialect
    ) -> dt.datetime | None:
        if value is None:
            return None
        moment = _in_utc(value)
        # PostgreSQL converts time zones. Drivers for other databases handle them inconsistently.
        return moment if columns_of(dialect).converts_time_zones else moment.replace(tzinfo=None)

    def process_result_value(
        self, value: dt.datetime | None, dialect: sa.Dialect
    ) -> dt.datetime | None:
        if value is None:
            return None
        return value.replace(tzinfo=dt.UTC) if value.tzinfo is None else value.astimezone(dt.UTC)

    def coerce_compared_value(
        self,
        op: sa.sql.operators.OperatorType | None,
        value: Any,  # noqa: ANN401  # any operand
    ) -> sa.types.TypeEngine[Any]:
        """Bind a ``timedelta`` as an interval, so that it can be added."""
        if isinstance(value, dt.timedelta):
            return sa.Interval()
        return self

    def __repr__(self) -> str:
        """Return the constructor call for Alembic."""
        return "UtcInstantType()"


def _in_utc(value: object) -> dt.datetime:
    if not isinstance(value, dt.datetime):
        raise ColumnValueError(
            "instants", f"expected a datetime, got {type(value).__name__} {value!r:.60}"
        )
    if value.utcoffset() is None:
        raise ColumnValueError(
            "instants",
            f"{value!r} has no time zone: use an aware datetime, such as dt.datetime.now(dt.UTC)",
        )
    try:
        moment = value.astimezone(dt.UTC)
    except OverflowError as error:
        raise ColumnValueError("instants", f"{value!r} is out of range in UTC") from error
    if not _FIRST <= moment <= _LAST:
        raise ColumnValueError(
            "instants",
            f"{value!r} could not be read in every time zone: expected {_FIRST} to {_LAST}; use "
            "NULL for an open-ended period",
        )
    return moment
