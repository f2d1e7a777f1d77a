"""The geometry of the overview's charts, in percent from the top left corner."""

import datetime as dt
import math
from collections.abc import Sequence

import attrs

from pragmatic_ddd_app.display import duration, number
from pragmatic_ddd_sqlalchemy.operations import ActivityInterval

_LATENCY_TICKS = (0.001, 0.01, 0.1, 1, 10, 60, 600, 3600, 86400, 86400 * 30, 86400 * 3650)


@attrs.frozen
class Chart:
    """A chart with one column per interval.

    Attributes:
        ticks: The position and label of each grid line.
        series: For each name, the position of each interval's value, or ``None`` if it has none.
    """

    ticks: Sequence[tuple[float, str]]
    series: dict[str, list[float | None]]


def throughput_chart(intervals: Sequence[ActivityInterval]) -> Chart:
    """Return messages per second, on a linear scale from zero."""
    rates = [interval.sent_per_second for interval in intervals]
    quarter = max(*rates, 0.004) / 4 if any(rates) else 1
    power = 10 ** math.floor(math.log10(quarter))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= quarter)
    steps = max(1, math.ceil(max(rates) / step))
    return Chart(
        [(_position(index / steps), number(index * step)) for index in range(steps + 1)],
        {"sent": [_position(rate / step / steps) if rate else None for rate in rates]},
    )


def latency_chart(intervals: Sequence[ActivityInterval]) -> Chart:
    """Return latencies on a logarithmic scale, on which one replay does not flatten the rest."""
    series = {
        "p95": [_seconds(interval.p95_latency) for interval in intervals],
        "median": [_seconds(interval.median_latency) for interval in intervals],
    }
    measured = [latency for line in series.values() for latency in line if latency is not None]
    values = measured or [0.01]
    low = max(tick for tick in _LATENCY_TICKS[:-1] if tick <= min(values))
    high = min(tick for tick in _LATENCY_TICKS if tick >= max(values) and tick > low)

    def position(seconds: float) -> float:
        return _position(math.log(seconds / low) / math.log(high / low))

    ticks = [tick for tick in _LATENCY_TICKS if low <= tick <= high]
    return Chart(
        [(position(tick), duration(dt.timedelta(seconds=tick))) for tick in ticks],
        {
            name: [latency and position(latency) for latency in line]
            for name, line in series.items()
        },
    )


def _seconds(latency: dt.timedelta | None) -> float | None:
    if latency is None:
        return None
    return min(max(latency.total_seconds(), _LATENCY_TICKS[0]), _LATENCY_TICKS[-1])


def _position(share: float) -> float:
    return round(100 * (1 - share), 2)
