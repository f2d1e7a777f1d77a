"""Compares what the handlers have recorded with the committed jobs and events."""

from collections.abc import Iterator, Sequence

from tests.acceptance.faults.durable import verdict as durable
from tests.acceptance.faults.durable.verdict import Call, Entry
from tests.acceptance.faults.neighbours.trace import Note

VIOLATIONS = ("lost", "applied_twice", "overtaken", "healthy_dead_letters", "unmarked_repeats")


def judge(
    *,
    expected: set[Call],
    journal: Sequence[Call],
    traced: Sequence[Call],
    bad_notes: Sequence[Note],
    dead_letters: Sequence[Call],
    calls: Sequence[Note],
) -> dict[str, int]:
    """Count each kind of violation, and the repeated calls.

    Args:
        expected: The healthy calls.
        journal: The committed calls with a session, in the order of insertion.
        traced: The finished healthy calls without a session, in order. These may be repeated.
        bad_notes: The starts and ends of the bad jobs, in order.
        dead_letters: The calls that are dead letters at the end.
        calls: The start of every call, with its attempt number as the amount.
    """
    entries = [Entry(call, age=0) for call in (*journal, *dict.fromkeys(traced))]
    counts = durable.judge(entries, expected=expected, optional=set(), overdue=set())
    repeats = list(_repeats(calls))
    return {
        "lost": counts["lost"],
        "applied_twice": counts["applied_twice"],
        "overtaken": counts["overtaken"] + _early_successors(bad_notes, dead_letters),
        "healthy_dead_letters": len(expected.intersection(dead_letters)),
        "repeats": len(repeats),
        "unmarked_repeats": sum(note.what == "call" for note in repeats),
    }


def _repeats(calls: Sequence[Note]) -> Iterator[Note]:
    """Yield the calls that must have ``was_interrupted``.

    No handler here raises ``RetryLater``, pauses or takes batches, so only an interruption repeats
    an attempt number. The mark must then stay for the later attempts.

    A process that stalls just before a call can reach the handler after its successor. That is
    still the first call, so the unmarked calls of an attempt are judged before the marked ones.
    """
    attempts: set[tuple[Call, int]] = set()
    interrupted: set[Call] = set()
    for note in sorted(calls, key=lambda note: (note.amount, note.what != "call")):
        if (note.call, note.amount) in attempts:
            interrupted.add(note.call)
        attempts.add((note.call, note.amount))
        if note.call in interrupted:
            yield note


def _early_successors(notes: Sequence[Note], dead_letters: Sequence[Call]) -> int:
    """Count the jobs that started before the last run, or despite the failure, of a predecessor."""
    early = set()
    for position, note in enumerate(notes):
        unfinished = [*(later.call for later in notes[position:]), *dead_letters]
        if any(other[:2] == note.call[:2] and other.step < note.call.step for other in unfinished):
            early.add(note.call)
    return len(early)


def overlapping_jobs(notes: Sequence[Note]) -> set[Call]:
    """Return the jobs that one process kept running after another had started them."""
    owners: dict[Call, int] = {}
    overlapping = set()
    for note in notes:
        if note.what == "start":
            owners[note.call] = note.pid
        elif owners[note.call] != note.pid:
            overlapping.add(note.call)
    return overlapping
