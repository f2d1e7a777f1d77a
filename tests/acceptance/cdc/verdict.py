"""Compares the committed events with those on the topic and those that the consumer applied."""

from collections.abc import Iterable, Mapping, Sequence

Step = tuple[str, int]  # an order's id, and the number of one of its events
Figures = dict[str, int]

#: The figures that must be zero.
VIOLATIONS = (
    "lost",
    "overtaken",
    "applied_twice",
    "uncommitted",
    "confirmed_early",
    "unconfirmed",
    "unpurged",
    "own_wrong",
    "leaked_jobs",
)


def compare(committed: set[Step], on_topic: Sequence[Step], applied: Sequence[Step]) -> Figures:
    """Count violations. An event that is wrong both on the topic and in the journal counts once."""
    return {
        "events": len(committed),
        "lost": len(committed - (set(on_topic) & set(applied))),
        "overtaken": len(_overtaken(on_topic) | _overtaken(applied)),
        "applied_twice": len(applied) - len(set(applied)),
        "duplicates": len(on_topic) - len(set(on_topic)),
        "uncommitted": len({*on_topic, *applied} - committed),
    }


def count_wrong(committed: set[Step], handled: Sequence[Step]) -> int:
    """Count what an own subscriber has missed, repeated or got out of order, even after a skip."""
    repeated = len(handled) - len(set(handled))
    return len(committed ^ set(handled)) + repeated + len(_overtaken(handled))


def broken_rules(figures: Mapping[str, int], *, events: int) -> list[str]:
    """Describe each violation, and a run with fewer than ``events`` events."""
    allowed = {"overtaken": figures.get("skipped", 0)}  # they are sent after their successors
    broken = [
        f"{name} is {figures[name]}, expected {allowed.get(name, 0)}"
        for name in VIOLATIONS
        if figures[name] > allowed.get(name, 0)
    ]
    if figures["events"] < events:
        broken.append(f"events is {figures['events']}, expected at least {events}")
    return broken


def _overtaken(steps: Iterable[Step]) -> set[Step]:
    """Return the events whose first copy came after a later event of the same order."""
    latest: dict[str, int] = {}
    late = set()
    for order, number in dict.fromkeys(steps):
        if number < latest.get(order, 0):
            late.add((order, number))
        else:
            latest[order] = number
    return late
