"""Measure delivery latency and find unnecessarily delayed events."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import attrs
import sqlalchemy as sa

from tests.acceptance.faults.broker.journal import copies
from tests.acceptance.faults.diary import Note
from tests.acceptance.faults.stage import Stage, seconds_of

_TROUBLES = ("refused", "unconfirmed", "left_to_relay")


@attrs.frozen(kw_only=True)
class Journey:
    """The time from an event's commit to its first delivery.

    Attributes:
        event_id: Which.
        aggregate_id: Whose.
        stored_at: When its row was written, in seconds of the wall clock.
        arrived_at: When the broker took it.
    """

    event_id: str
    aggregate_id: str
    stored_at: float
    arrived_at: float

    @property
    def seconds(self) -> float:
        return self.arrived_at - self.stored_at


def journeys(stage: Stage, journal: Path) -> list[Journey]:
    """Return the journeys of all events that have arrived."""
    first: dict[str, float] = {}
    for copy in copies(journal):
        first.setdefault(copy.event_id, copy.at)
    _, outbox = stage.tables()
    query = sa.select(outbox.c.message_id, outbox.c.aggregate_id, outbox.c.created_at)
    with stage.judges_engine().connect() as connection:
        rows = connection.execute(query).all()
    return [
        Journey(
            event_id=event_id,
            aggregate_id=aggregate_id,
            stored_at=seconds_of(created_at),
            arrived_at=first[event_id],
        )
        for event_id, aggregate_id, created_at in rows
        if event_id in first
    ]


def waited_without_need(
    made: Sequence[Journey], notes: Sequence[Note], longest_seconds: float
) -> list[Journey]:
    """Return the events that were late although nothing was blocking them any more.

    An event is blocked if it or a predecessor in its aggregate failed or found the queue full,
    until that event is delivered. Failures and overflows of other aggregates are not an excuse.
    This assumes that no process has died.
    """
    troubled_at: dict[str, float] = {}
    for note in notes:
        for event_id in note.event_ids if note.what in _TROUBLES else ():
            troubled_at.setdefault(event_id, note.at)
    hindrances: dict[str, list[Journey]] = defaultdict(list)
    for journey in made:
        if journey.event_id in troubled_at:
            hindrances[journey.aggregate_id].append(journey)

    def free_since(journey: Journey) -> float:
        ends = [
            min(other.arrived_at, journey.arrived_at)
            for other in hindrances[journey.aggregate_id]
            if other.stored_at <= journey.stored_at
            and troubled_at[other.event_id] <= journey.arrived_at
        ]
        return max([journey.stored_at, *ends])

    return [
        journey for journey in made if journey.arrived_at - free_since(journey) > longest_seconds
    ]
