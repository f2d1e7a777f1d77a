"""Reads from the trace how many slow calls ran at once."""

from collections import Counter
from collections.abc import Iterable

from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.trace import Note


def sustained_concurrency(notes: Iterable[Note], *, since: float, seconds: float) -> int:
    """Return the highest concurrency that calls reached twice, at least ``seconds`` apart.

    Only calls that started at ``since`` or later count. A single peak is not enough, because the
    first calls after a fault may be the ones whose failure slows the subscriber down.
    """
    running: Counter[Call] = Counter()
    levels: list[tuple[float, int]] = []
    for note in notes:
        if note.what == "start" and note.at >= since:
            running[note.call] += 1
            levels.append((note.at, running.total()))
        elif note.what == "end" and running[note.call]:
            running[note.call] -= 1
    first_reached: dict[int, float] = {}
    highest = 0
    for at, level in levels:
        if at - first_reached.setdefault(level, at) >= seconds:
            highest = max(highest, level)
    return highest
