"""Measures what must not keep growing, and judges the measurements."""

import statistics
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypedDict

import sqlalchemy as sa

ARCHIVE = "outbox_archive"

_CONNECTIONS = sa.text("SELECT count(*) FROM information_schema.processlist WHERE db = database()")


class Sample(TypedDict):
    """The values at one time, by quantity and then by process or table."""

    minute: float
    values: dict[str, dict[str, float]]


class Limit(NamedTuple):
    """Growth is allowed until ``steady_from``, and later only within both tolerances."""

    steady_from: float
    amount: float
    share: float


LIMITS = {
    "Memory, MiB": Limit(steady_from=30, amount=3, share=0.03),
    "Threads": Limit(steady_from=30, amount=2, share=0),
    "Open files and sockets": Limit(steady_from=30, amount=4, share=0),
    "Database connections": Limit(steady_from=30, amount=4, share=0),
    # The first rows are purged after an hour.
    "Rows": Limit(steady_from=63, amount=100, share=0.05),
}
# A shorter period cannot tell growth from noise.
SHORTEST_JUDGED_RUN = max(limit.steady_from for limit in LIMITS.values()) + 15


def is_bounded(table: str) -> bool:
    """Return whether a table belongs to the library, and must not keep growing."""
    # A saga's record is kept, like its row in the application's own table.
    return table.startswith(("outbox", "durable")) and table not in (ARCHIVE, "durable_saga")


def sample(minute: float, process_ids: Mapping[str, int], engine: sa.Engine) -> Sample:
    values: dict[str, dict[str, float]] = {quantity: {} for quantity in LIMITS}
    for name, process_id in process_ids.items():
        folder = Path("/proc", str(process_id))
        status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
        values["Memory, MiB"][name] = round(int(status["VmRSS"].split()[0]) / 1024, 1)
        values["Threads"][name] = int(status["Threads"])
        values["Open files and sockets"][name] = len(list((folder / "fd").iterdir()))
    with engine.connect() as connection:
        values["Database connections"]["all processes"] = connection.scalar(_CONNECTIONS)
        for table in sa.inspect(connection).get_table_names():
            if is_bounded(table):
                count = sa.select(sa.func.count()).select_from(sa.table(table))
                values["Rows"][table] = connection.scalar(count)
    return Sample(minute=round(minute, 2), values=values)


def growing(samples: Sequence[Sample]) -> Iterator[str]:
    """Describe each value that has grown from the first third of its steady period to the last."""
    for quantity, limit in LIMITS.items():
        steady = [row["values"][quantity] for row in samples if row["minute"] >= limit.steady_from]
        third = len(steady) // 3
        for name in steady[0]:
            early = statistics.median(row[name] for row in steady[:third])
            late = statistics.median(row[name] for row in steady[-third:])
            if late - early > max(limit.amount, early * limit.share):
                yield f"{quantity} ({name}) has grown from {early:g} to {late:g}"
