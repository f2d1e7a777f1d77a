"""Compares the journal of the handlers with the committed events."""

from collections.abc import Sequence
from typing import NamedTuple

from tests.acceptance.tally import Arrival, tally

DELAY_SECONDS = 0.5
VIOLATIONS = ("lost", "applied_twice", "overtaken", "blocked_others", "too_early", "phantoms")


class Call(NamedTuple):
    """One event for one subscriber."""

    subscriber: str
    order: int
    step: int


class Entry(NamedTuple):
    """A committed call, and the seconds between raising its event and handling it."""

    call: Call
    age: float


def judge(
    journal: Sequence[Entry], *, expected: set[Call], optional: set[Call], overdue: set[Call]
) -> dict[str, int]:
    """Count each kind of violation.

    Args:
        journal: In the order of insertion.
        expected: The calls that must be in the journal.
        optional: Further calls that may be.
        overdue: The calls that were missing for as long as a fault in another queue lasted.
    """
    counts = tally(
        Arrival(event_id=str(call), aggregate_id=str(call[:2]), version=call.step, index=0, kind="")
        for call, _ in journal
    )
    applied: set[Call] = set()
    too_early = 0
    for call, age in journal:
        applied.add(call)
        if call.subscriber == "dependent":
            too_early += call._replace(subscriber="single") not in applied
        elif call.subscriber == "delayed":
            too_early += age < DELAY_SECONDS
    return {
        "lost": len(expected - applied),
        "applied_twice": counts.duplicates,
        "overtaken": counts.overtaken,
        "blocked_others": len(overdue & applied),
        "too_early": too_early,
        "phantoms": len(applied.difference(expected, optional)),
    }
