"""Compares the received messages with the stored events."""

import json
from collections.abc import Iterable
from pathlib import Path

import attrs


@attrs.frozen(kw_only=True)
class Arrival:
    """One message as the consumer saw it."""

    event_id: str
    aggregate_id: str
    version: int
    index: int
    kind: str


@attrs.frozen(kw_only=True)
class Tally:
    """Counts derived from the order of arrival.

    Attributes:
        received: Distinct events.
        duplicates: Repeated deliveries.
        overtaken: First deliveries that arrived after a later event of their aggregate.
    """

    received: int
    duplicates: int
    overtaken: int


def arrivals(log: Path, *, kind: str) -> list[Arrival]:
    """Read the consumer's output so far, ignoring an incomplete last line."""
    if not log.exists():
        return []
    lines = log.read_text().split("\n")[:-1]
    return [arrival for line in lines if (arrival := Arrival(**json.loads(line))).kind == kind]


def tally(arrived: Iterable[Arrival]) -> Tally:
    seen: set[str] = set()
    latest: dict[str, tuple[int, int]] = {}
    duplicates = overtaken = 0
    for arrival in arrived:
        if arrival.event_id in seen:
            duplicates += 1
            continue
        seen.add(arrival.event_id)
        place = (arrival.version, arrival.index)
        before = latest.get(arrival.aggregate_id, (0, 0))
        overtaken += place < before
        latest[arrival.aggregate_id] = max(place, before)
    return Tally(received=len(seen), duplicates=duplicates, overtaken=overtaken)
