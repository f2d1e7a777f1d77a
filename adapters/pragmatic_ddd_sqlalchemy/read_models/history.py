"""Summarizes the outbox and its archive, including the events that a read model does not handle."""

import datetime as dt
from collections import Counter
from collections.abc import Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.rows import utc


@attrs.frozen(kw_only=True)
class History:
    """What the two tables hold.

    Attributes:
        first_row_id: The lowest row id, or 1 if there is no row.
        start: When the oldest row was stored.
        starts_late: Whether there may have been earlier rows.
        missing_ids: An estimate of the unused ids between the lowest and the highest.
        counts: The number of rows of each event name, in any status.
        unknown_events: The names that the application does not know, unless they were skipped.
    """

    first_row_id: int
    start: dt.datetime | None
    starts_late: bool
    missing_ids: int
    counts: Mapping[str, int]
    unknown_events: frozenset[str]


def read_history(model: ReadModel, connection: sa.Connection) -> History:
    """Read both tables in full."""
    parts = [
        sa.select(
            table.c.event_type,
            table.c.status,
            sa.func.count().label("events"),
            sa.func.min(table.c.id).label("first_id"),
            sa.func.max(table.c.id).label("last_id"),
            sa.func.min(table.c.created_at).label("start"),
        ).group_by(table.c.event_type, table.c.status)
        for table in (model.outbox, model.archive)
    ]
    rows = connection.execute(sa.union_all(*parts)).all()
    counts: Counter[str] = Counter()
    for row in rows:
        counts[row.event_type] += row.events
    first_row_id = min((row.first_id for row in rows), default=1)
    last_row_id = max((row.last_id for row in rows), default=0)
    increment = _id_increment(connection)
    generated_ids = (last_row_id - first_row_id) // increment + 1
    stored_names = frozenset(row.event_type for row in rows if row.status != OutboxStatus.SKIPPED)
    return History(
        first_row_id=first_row_id,
        start=min((utc(row.start) for row in rows), default=None),
        starts_late=is_late_start(first_row_id, connection),
        missing_ids=max(generated_ids - counts.total(), 0),
        counts=counts,
        unknown_events=stored_names.difference(model.known_events),
    )


def is_late_start(row_id: int, connection: sa.Connection) -> bool:
    """Return whether an id is too high for the first row of an outbox."""
    # In a cluster, each node starts at its own offset, which is at most the increment.
    return row_id > 1 and row_id > _id_increment(connection)


def _id_increment(connection: sa.Connection) -> int:
    return backend_of(connection.dialect).read_models.id_increment(connection)


def unknown_events_problem(model: ReadModel, history: History) -> Problem | None:
    """Return a warning if a load would leave out events under former names."""
    names = sorted(history.unknown_events.difference(model.served_elsewhere))
    if not names:
        return None
    problem = f"the history has events that this code does not know: {', '.join(names)}"
    fix = (
        "if one was renamed, add its old name to the event's aliases, or read models will lack "
        "it; if no read model needs it, add the name to durable.served-elsewhere"
    )
    return warning(problem, fix)
