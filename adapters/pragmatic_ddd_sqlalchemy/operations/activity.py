"""Throughput and latency over time. Each interval reads a bounded number of SENT rows."""

import datetime as dt
import functools
import itertools
import math
import statistics
from collections.abc import Callable, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.operations.status import database_time, utc

_SAMPLE_ROWS = 100  # at each end of an interval
_MAX_COUNTED_ROWS = 2000
_MAX_RECOUNTED_ROWS = 50_000  # if the row ids allow no estimate
_PROBES = 100
_MIN_HITS = 25
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2  # its multiples spread evenly and follow no period


@attrs.frozen(kw_only=True)
class ActivityInterval:
    """The messages that were marked SENT in one interval, and have not been purged.

    Attributes:
        start: The start of the interval, on the database's clock.
        end: Its end, which belongs to it.
        sent: The number of messages.
        is_estimate: Whether ``sent`` is estimated from row ids, which it can be above 2,000.
        sampled: The number of messages behind the latencies: all, or the first and last 100.
        median_latency: The median time from storing to SENT, or ``None`` without messages.
        p95_latency: Its 95th percentile.
    """

    start: dt.datetime
    end: dt.datetime
    sent: int
    is_estimate: bool
    sampled: int
    median_latency: dt.timedelta | None
    p95_latency: dt.timedelta | None

    @property
    def sent_per_second(self) -> float:
        """The throughput."""
        return self.sent / (self.end - self.start).total_seconds()


def activity(
    connection: sa.Connection, table: sa.Table, window: dt.timedelta, intervals: int
) -> tuple[ActivityInterval, ...]:
    """Return the intervals of the ``window`` that ends now, oldest first."""
    now = database_time(connection, table)
    ends = [now - window * (index / intervals) for index in range(intervals, -1, -1)]
    sent_at = table.c.sent_at
    sql = backend_of(connection.dialect).operations
    rows = sa.select(table.c.id, table.c.created_at, sent_at).where(
        sa.text("status = 'SENT'"), sent_at > sa.bindparam("start"), sent_at <= sa.bindparam("end")
    )
    rows = sql.by_outbox_index(rows, table, "ended", connection.dialect)
    oldest = rows.order_by(sent_at).limit(2 * _SAMPLE_ROWS + 1)
    newest = rows.order_by(sent_at.desc()).limit(_SAMPLE_ROWS)
    counted = rows.with_only_columns(sent_at).order_by(sent_at)

    def count(bounds: dict[str, dt.datetime], most: int) -> int:
        query = sa.select(sa.func.count()).select_from(counted.limit(most + 1).subquery())
        return connection.execute(query, bounds).scalar_one()

    def hits(bounds: dict[str, dt.datetime], ids: Sequence[int]) -> int:
        # The times are compared here, so that the database reads by primary key.
        query = sa.select(table.c.id, table.c.status, sent_at).where(table.c.id.in_(ids))
        start, end = utc(bounds["start"]), utc(bounds["end"])
        found = {
            row.id
            for row in connection.execute(query)
            if row.status == "SENT" and row.sent_at and start < utc(row.sent_at) <= end
        }
        return sum(one in found for one in ids)

    def interval(start: dt.datetime, end: dt.datetime) -> ActivityInterval:
        bounds = {"start": sql.comparable_time(start), "end": sql.comparable_time(end)}
        sample = list(connection.execute(oldest, bounds))
        sent, is_estimate = len(sample), False
        if sent > 2 * _SAMPLE_ROWS:
            first, last = sample[:_SAMPLE_ROWS], list(connection.execute(newest, bounds))
            sample, sent = first + last, count(bounds, _MAX_COUNTED_ROWS)
            if is_estimate := sent > _MAX_COUNTED_ROWS:
                ids = [row.id for row in first], [row.id for row in last or first]
                sent = _estimate(*ids, functools.partial(hits, bounds))
                if sent <= _MAX_COUNTED_ROWS:
                    sent = count(bounds, _MAX_RECOUNTED_ROWS)
                    is_estimate = sent > _MAX_RECOUNTED_ROWS
        latencies = sorted(max(row.sent_at - row.created_at, dt.timedelta()) for row in sample)
        return ActivityInterval(
            start=start,
            end=end,
            sent=sent,
            is_estimate=is_estimate,
            sampled=len(sample),
            median_latency=_percentile(latencies, 0.5),
            p95_latency=_percentile(latencies, 0.95),
        )

    return tuple(itertools.starmap(interval, itertools.pairwise(ends)))


def _estimate(
    first: Sequence[int], last: Sequence[int], hits: Callable[[Sequence[int]], int]
) -> int:
    """Estimate an interval's rows from the ids at both ends, or return 0 if they allow no estimate.

    Rows are sent roughly in id order. Rollbacks and replays break that rule, so ``hits`` counts how
    many of some ids in between belong to the interval.
    """
    low, high = statistics.median_low(first), statistics.median_low(last)  # ignores a few replays
    step = math.gcd(*(one - low for one in first))  # above 1 with auto_increment_increment
    ids = range(low, high, step)
    if not ids:
        return 0
    found = hits([ids[int(turn * _GOLDEN_RATIO % 1 * len(ids))] for turn in range(_PROBES)])
    return round(len(ids) * found / _PROBES) + len(first) if found >= _MIN_HITS else 0


def _percentile(ordered: Sequence[dt.timedelta], share: float) -> dt.timedelta | None:
    return ordered[math.ceil(share * len(ordered)) - 1] if ordered else None
