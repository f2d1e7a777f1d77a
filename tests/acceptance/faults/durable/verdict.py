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


def judge_calls_without_session(
    notes: Sequence[tuple[str, Call]], *, expected: set[Call], allowed_repeats: int
) -> dict[str, int]:
    """Count each kind of violation by a handler whose calls a crash may repeat.

    Args:
        notes: The ``start`` of each call, and its ``failure`` or ``end``, in order.
        expected: The calls that must end.
        allowed_repeats: How many calls may be repeated, apart from the retries of failures.
    """
    started: set[Call] = set()
    latest_steps: dict[int, int] = {}
    repeats = 0
    late_repeats = 0
    for what, call in notes:
        if what == "failure":
            repeats -= 1
        elif what == "start":
            latest_step = latest_steps.get(call.order, call.step)
            repeats += call in started
            late_repeats += call in started and call.step < latest_step
            latest_steps[call.order] = max(call.step, latest_step)
            started.add(call)
    first_ends = dict.fromkeys(call for what, call in notes if what == "end")
    entries = [Entry(call, age=0) for call in first_ends]
    counts = judge(entries, expected=expected, optional=set(), overdue=set())
    return {
        "lost": counts["lost"],
        "overtaken": counts["overtaken"],
        "phantoms": counts["phantoms"],
        "late_repeats": late_repeats,
        "excess_repeats": max(0, repeats - allowed_repeats),
    }
